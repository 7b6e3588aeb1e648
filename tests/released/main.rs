//! The two promises of `docs/compatibility.md`, against what each earlier release left in a folder beside this file.
//!
//! `store.sh` makes such a folder: `stored.tar.xz` with runs, data and exports, and lists of names.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod calls;
mod first_release;
mod folder;
mod handshake;
mod names;
mod stored;

use std::path::{Path, PathBuf};

/// Returns the root of the clone.
fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

/// Returns the folders of the stored releases.
fn releases() -> Vec<PathBuf> {
    let entries = std::fs::read_dir(root().join("tests/released")).unwrap();
    let paths = entries.map(|entry| entry.unwrap().path());
    let mut releases: Vec<PathBuf> = paths
        .filter(|path| path.join(folder::ARCHIVE).is_file())
        .collect();
    assert!(!releases.is_empty(), "no release is stored");
    releases.sort_by_key(|path| {
        let version = path.file_name().unwrap().to_str().unwrap();
        Vec::from_iter(version.split('.').map(|number| number.parse::<u32>().unwrap()))
    });
    releases
}

/// Returns those from 0.2.0 on, which also stored an automatic run from pretrained weights, and its mirror.
fn releases_with_mirrors() -> Vec<PathBuf> {
    let mut releases = releases();
    releases.retain(|release| !release.ends_with("0.1.0"));
    assert!(!releases.is_empty(), "no mirror is stored");
    releases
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
        let has = |file| root().join("tests/released").join(version).join(file).is_file();
        assert!(
            has(folder::ARCHIVE) || has("unchanged.txt"),
            "store {version} with store.sh"
        );
    }
}
