//! Every name in the interface of an earlier release is still there.
//!
//! Each test lists one kind of names, one on a line, and compares them with a file of each release. With
//! `M2T_STORE_NAMES=VERSION` it writes that file instead.

mod automatic;
pub(crate) mod commands;
mod documented;
mod grpc;
mod outputs;
mod recipes;

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use testbed::{Process, S3, python};

use crate::folder::Folder;
use crate::{releases, releases_with_mirrors, root};

type Names = BTreeSet<String>;

#[test]
fn commands_and_flags_remain() {
    let folder = Folder::empty();
    let present = commands::list(&folder);
    assert_kept("commands.txt", &present, |name| {
        commands::is_accepted(&folder, name)
    });
}

#[test]
fn recipe_keys_their_values_and_presets_remain() {
    let folder = Folder::empty();
    let present = recipes::list(&folder);
    assert_kept("recipes.txt", &present, |name| {
        recipes::is_accepted(&folder, name)
    });
    assert_version_is_new("recipes.txt", &present);
}

#[test]
fn json_fields_files_routes_and_metrics_remain() {
    let run = outputs::Run::start();
    // The coordinator may still be writing its files when the run has paused.
    let later = LazyCell::new(|| run.list());
    assert_kept("outputs.txt", &run.list(), |name| later.contains(name));
}

#[test]
fn files_and_metrics_of_automatic_runs_and_of_mirrors_remain() {
    let Some(s3) = S3::start() else { return };
    let present = automatic::list(&s3);
    assert_kept_in(releases_with_mirrors, "automatic.txt", &present, |_| false);
}

#[test]
fn rare_json_fields_and_kinds_of_events_remain() {
    assert_kept("documented.txt", &documented::list(), |_| false);
}

#[test]
fn grpc_methods_and_fields_remain() {
    let present = grpc::list();
    assert_kept("grpc.txt", &present, |_| false);
    assert_version_is_new("grpc.txt", &present);
}

#[test]
fn functions_of_the_python_module_remain() {
    let Some(mut client) = python(&root().join("tests/released/client.py")) else {
        return;
    };
    client.arg("names");
    let mut client = Process::start("client.py", &mut client);
    client.expect_exit(0);
    let said = client.output();
    let present = said.lines().filter(|line| line.starts_with("python "));
    assert_kept("python.txt", &present.map(str::to_owned).collect(), |_| false);
}

/// Fails if a release has a name in `file` that is neither present nor, as `is_accepted` finds by trying it, hidden.
fn assert_kept(file: &str, present: &Names, is_accepted: impl Fn(&str) -> bool) {
    assert_kept_in(releases, file, present, is_accepted);
}

fn assert_kept_in(
    releases: fn() -> Vec<PathBuf>,
    file: &str,
    present: &Names,
    is_accepted: impl Fn(&str) -> bool,
) {
    if let Some(version) = std::env::var_os("M2T_STORE_NAMES") {
        let lines: Vec<&str> = present.iter().map(String::as_str).collect();
        let path = root().join("tests/released").join(version).join(file);
        return fs::write(path, lines.join("\n") + "\n").unwrap();
    }
    for release in releases() {
        let stored = fs::read_to_string(release.join(file)).unwrap();
        assert!(stored.lines().count() > 1, "{file} is empty");
        let unlisted = stored.lines().filter(|name| !present.contains(*name));
        let lost: Vec<&str> = unlisted.filter(|name| !is_accepted(name)).collect();
        assert!(
            lost.is_empty(),
            "users of {} rely on these names, which are gone or changed:\n{}",
            release.file_name().unwrap().display(),
            lost.join("\n")
        );
    }
}

/// The handshake compares versions, so programs that exchange other messages or recipes than a stored release must not
/// have its version.
fn assert_version_is_new(file: &str, present: &Names) {
    let version = env!("CARGO_PKG_VERSION");
    let Ok(stored) = fs::read_to_string(root().join("tests/released").join(version).join(file)) else {
        return;
    };
    let stored: Names = stored.lines().map(str::to_owned).collect();
    let added: Vec<&String> = present.difference(&stored).collect();
    assert!(
        added.is_empty(),
        "the release {version} lacks {added:?}; raise the version in Cargo.toml"
    );
}
