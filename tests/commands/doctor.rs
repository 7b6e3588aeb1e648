//! `m2t doctor` with real programs. Only the first test needs the real trainer.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::disk::Mount;
use crate::fixture::{CommandFixture, NARROW, assert_says, closed_port};

/// Returns each check by its name, as `STATE: FINDING; REMEDY`.
fn examined(fixture: &CommandFixture, arguments: &str, code: i32) -> BTreeMap<String, String> {
    let output = fixture.run(&format!("m2t doctor --json -d cpu:1 {arguments}"), code);
    let line = output.lines().find(|line| line.starts_with('[')).expect(&output);
    let mut checks = BTreeMap::new();
    for check in serde_json::from_str::<Vec<Value>>(line).unwrap() {
        let [name, state, found, mend] =
            ["check", "state", "found", "mend"].map(|field| check[field].as_str().unwrap_or_default());
        checks.insert(name.to_owned(), format!("{state}: {found}; {mend}"));
    }
    checks
}

#[test]
fn a_machine_in_order_has_nothing_bad_and_sees_its_coordinator() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    let (_coordinator, address) = fixture.coordinator("");
    let checks = examined(
        &fixture,
        &format!("set -b 12 --epochs 2 {NARROW} --coordinator {address}"),
        0,
    );

    for name in ["programs", "libtorch", "devices", "clock", "data", "held-out"] {
        assert!(checks[name].starts_with("ok: "), "{checks:?}");
    }
    assert_says(&checks["coordinator"], "ok: & runs tiny with 2 ranks: gathering");
    assert_says(&checks["instruction-set"], "libtorch uses");
    assert_says(
        &format!("{checks:?}"),
        "automatic: resnet18 at 32 pixels, 8 steps of 12 images in 1 rank",
    );
    assert!(!fixture.path("outputs").exists());
}

#[test]
fn the_output_of_a_coordinator_and_the_images_of_the_online_probe_are_checked() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    fixture.fake_trainers();
    let (_coordinator, address) = fixture.coordinator("");
    let options = "-f tiny.toml --data set --set run.evaluate=off --set run.online_probe=true";

    let checks = examined(
        &fixture,
        &format!("{options} --output out --coordinator {address}"),
        1,
    );
    assert_says(&checks["held-out"], "ok: 16 images");
    for name in ["output", "output-space", "output-shared"] {
        assert!(checks[name].starts_with("ok: "), "{checks:?}");
    }

    fixture.run("rm -r set/val", 0);
    fixture.run("cp -r set/train/bricks set/val", 0);
    assert_says(&examined(&fixture, options, 1)["held-out"], "warn: ");
}

#[test]
fn pictures_weights_and_a_coordinator_that_are_none_are_bad() {
    let fixture = CommandFixture::new();
    fixture.fake_trainers();
    let (_socket, address) = closed_port();
    let checks = examined(
        &fixture,
        &format!("-f tiny.toml --data data --coordinator {address}"),
        1,
    );

    assert_says(&checks["data"], "ok: ");
    assert_says(&checks["decoding"], "bad: & m2t data check");
    assert_says(&checks["coordinator"], "bad: & start one");
    assert_says(&checks["clock"], "skip: ");
    fixture.assert_answers(
        "1 | m2t doctor data -d cpu:1 --init missing.pth | --init: cannot read missing.pth
         1 | m2t doctor -d cpu:1 -f tiny.toml --data data --set run.evaluate=full | bad   held-out & val does not exist",
    );
}

#[test]
fn a_full_output_and_one_that_is_only_read_are_told_apart() {
    let fixture = CommandFixture::new();
    fixture.fake_trainers();
    for (options, remedy) in [
        ("size=1m", "make room there"),
        ("ro", "mount it for writing, or name another --output"),
    ] {
        let Some(_mount) = Mount::tmpfs(&fixture.path(options), options) else {
            return;
        };
        let checks = examined(&fixture, &format!("-f tiny.toml --output {options}"), 1);
        assert_says(&checks["output"], &format!("bad: & {remedy}"));
        assert_eq!(fixture.path(options).read_dir().unwrap().count(), 0);
    }
}
