//! The two promises of `docs/compatibility.md`, against what each earlier release left in a folder beside this file.
//!
//! `store.sh` makes such a folder, with runs, data and exports.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod first_release;
mod folder;
mod handshake;
mod methods;
mod python_names;
mod release;
mod stored;

use std::path::Path;

use release::Release;

/// Returns the root of the clone.
fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

#[test]
fn each_release_has_a_folder_with_what_it_stored_or_with_the_reason_for_none() {
    let changelog = std::fs::read_to_string(root().join("CHANGELOG.md")).unwrap();
    let titles = changelog
        .lines()
        .filter_map(|line| line.strip_prefix("## [")?.split(']').next());
    let versions = Vec::from_iter(titles.filter(|title| title.starts_with(|c: char| c.is_ascii_digit())));
    assert_eq!(versions[0], env!("CARGO_PKG_VERSION"));
    for version in &versions[1..] {
        let reason = root().join("tests/released").join(version).join("unchanged.txt");
        assert!(
            Release::named(version).is_some() || reason.is_file(),
            "store {version} with store.sh"
        );
    }
}
