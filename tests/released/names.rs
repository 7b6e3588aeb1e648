//! Every name in the interface of an earlier release is still there.
//!
//! Each test lists one kind of names, one on a line, and compares them with a file in `interface/`, which has
//! those of all releases. With `M2T_STORE_NAMES=1` it also adds the present names to that file.

mod automatic;
pub(crate) mod commands;
mod documented;
mod grpc;
mod outputs;
mod recipes;

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::fs;

use testbed::{Process, S3, python};

use crate::folder::Folder;
use crate::release::Release;
use crate::{interface, root};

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
    assert_kept("automatic.txt", &present, |_| false);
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
    let present: Names = present.map(str::to_owned).collect();

    // A function may come to require fewer arguments, but no other one.
    assert_kept("python.txt", &present, |name| {
        let Some((function, before)) = required(name) else {
            return false;
        };
        let mut now = present.iter().filter_map(|name| required(name));
        now.any(|(own, arguments)| own == function && arguments.is_subset(&before))
    });
}

/// Reads `python m2t.f requires (a, b)`.
fn required(name: &str) -> Option<(&str, BTreeSet<&str>)> {
    let (function, arguments) = name.strip_suffix(')')?.split_once(" requires (")?;
    Some((function, arguments.split_terminator(", ").collect()))
}

/// Fails if a release has a name in `file` that is neither present nor, as `is_accepted` finds by trying it, hidden.
fn assert_kept(file: &str, present: &Names, is_accepted: impl Fn(&str) -> bool) {
    let stored = stored(file);
    assert!(stored.len() > 1, "{file} is empty");

    let lost = Vec::from_iter(stored.difference(present).filter(|name| !is_accepted(name)));
    assert!(
        lost.is_empty(),
        "users of earlier releases rely on these names, which are gone or changed: {lost:#?}"
    );

    if std::env::var_os("M2T_STORE_NAMES").is_some() {
        let lines = Vec::from_iter(stored.union(present).map(String::as_str));
        fs::write(interface(file), lines.join("\n") + "\n").unwrap();
    }
}

fn stored(file: &str) -> Names {
    let text = fs::read_to_string(interface(file)).unwrap();
    text.lines().map(str::to_owned).collect()
}

/// The handshake compares versions, so programs that exchange other messages or recipes than a stored release must not
/// have its version.
fn assert_version_is_new(file: &str, present: &Names) {
    let version = env!("CARGO_PKG_VERSION");
    if Release::named(version).is_none() {
        return;
    }

    let stored = stored(file);
    let added: Vec<&String> = present.difference(&stored).collect();
    assert!(
        added.is_empty(),
        "the release {version} lacks {added:?}; raise the version in Cargo.toml"
    );
}
