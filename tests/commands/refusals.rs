//! After exit code 2, a run's folder is as it was, apart from its log.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use rustix::process::Signal;

use crate::fixture::{CommandFixture, listening_on};

const RUN: &str = "-f tiny.toml --output out --set run.keep_checkpoints=1";

/// Refusals from each stage of a start: the options, the journal, the sockets, the workers, and the first steps.
const REFUSED: [&str; 11] = [
    "m2t train -d cpu:1 --data set --set seed=9",
    "m2t train -d cpu:1 --data set/val",
    "m2t train -d cpu:1 --data set --init missing.pth",
    "m2t-coordinator --data set --set seed=9",
    "m2t-coordinator --data set --set seed=9 --insecure",
    "m2t-coordinator --data set --set steps=2",
    "m2t-coordinator --data set --min-devices 9",
    "m2t-coordinator --data set --until 2020-01-01T08:00",
    "m2t-coordinator --data elsewhere --set run.ledger=full --listen 127.0.0.1:TAKEN",
    "m2t train -d cpu:1 --data set --elastic --ports TAKEN-TAKEN",
    "m2t train -d cpu:1 --data set --time 1s",
];

/// Returns the hash of each file, and nothing for each folder.
fn contents(folder: &Path) -> BTreeMap<PathBuf, Option<blake3::Hash>> {
    let mut all = BTreeMap::new();
    for path in folder.read_dir().unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            all.extend(contents(&path));
        }
        let hash = std::fs::read(&path).ok().map(|bytes| blake3::hash(&bytes));
        all.insert(path, hash);
    }
    all
}

fn assert_refused_without_change(fixture: &CommandFixture, line: &str) {
    let before = contents(&fixture.path("out"));
    let said = fixture.run(line, 2);
    assert!(!said.contains("--help"), "{said}");

    let after = contents(&fixture.path("out"));
    let mut changed = Vec::from_iter(before.keys().chain(after.keys()));
    changed.retain(|path| before.get(*path) != after.get(*path) && !path.ends_with("events.jsonl"));
    assert!(changed.is_empty(), "{line} changed {changed:?}:\n{said}");
}

fn refuse_all(fixture: &CommandFixture, options: &str) {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port().to_string();
    for line in REFUSED {
        let mut line = line.replace("--data", &format!("{RUN} {options} --data"));
        if !line.contains("--listen") {
            line += " --listen 127.0.0.1:0";
        }
        assert_refused_without_change(fixture, &line.replace("TAKEN", &port));
    }
    fixture.run("m2t audit out", 0);
}

#[test]
fn no_refusal_of_an_extension_a_resume_or_a_rollback_changes_the_run() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    fixture.fake_trainers();
    let train = format!("m2t train -d cpu:1 --data set {RUN}");
    fixture.run(&format!("{train} --set steps=3"), 0);
    refuse_all(&fixture, "--set steps=9000 --extend");

    let mut extended = fixture.start(&format!("{train} --set steps=9000 --extend"));
    fixture.await_steps("out", 3);
    extended.signal(Signal::TERM);
    extended.expect_exit(4);
    assert!(!fixture.path("out/.savepoint").exists());
    refuse_all(&fixture, "--set steps=9000");

    let coordinator = fixture.start(&format!(
        "m2t-coordinator --data set {RUN} --set steps=9000 --listen 127.0.0.1:0"
    ));
    listening_on(&coordinator);
    fixture.run("m2t pause out", 0);
    testbed::wait_for("the start to be accepted", || {
        (!fixture.path("out/.savepoint").exists()).then_some(())
    });
    for step in [0, 1, 8000] {
        assert_refused_without_change(&fixture, &format!("m2t resume out --from {step}"));
    }
}
