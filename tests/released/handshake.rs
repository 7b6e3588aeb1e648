//! A daemon and a trainer of different releases refuse each other, and name both versions.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use crate::folder::Folder;

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Answers as `m2t-trainer` 0.1.0 does.
const OLD_TRAINER: &str = r#"#!/bin/sh
[ "$1" = -V ] && echo "m2t-trainer 0.1.0" && exit
echo "error: unexpected argument '$4' found" >&2
exit 2
"#;

#[test]
fn a_trainer_refuses_a_daemon_of_another_release() {
    let folder = Folder::empty();
    for (option, version) in [("", "0.1.0"), ("--daemon-version 9.9.9", "9.9.9")] {
        let said = folder.exits(2, &format!("m2t-trainer run --link socket {option}"));
        let expected = format!("m2t-trainer is version {VERSION} and its worker is version {version};");
        assert!(said.contains(&expected) && said.lines().count() == 1, "{said}");
    }
}

#[test]
fn a_daemon_refuses_a_trainer_of_another_release() {
    let folder = Folder::of_oldest_release();
    fs::write(folder.path("old"), OLD_TRAINER).unwrap();
    fs::set_permissions(folder.path("old"), fs::Permissions::from_mode(0o755)).unwrap();
    let coordinator = folder.start(
        "m2t-coordinator --experiment tiny.toml --data data/train --output outputs/run --start-devices 1 --listen 127.0.0.1:0",
    );
    coordinator.wait_for_text("listening on");
    let said = folder.exits(
        2,
        "m2t-worker --coordinator outputs/run --devices cpu:1 --trainer ./old",
    );
    let expected = format!("m2t-trainer is version 0.1.0 and its worker is version {VERSION};");
    assert!(said.contains(&expected), "{said}");
    coordinator.wait_for_text(&expected);
}
