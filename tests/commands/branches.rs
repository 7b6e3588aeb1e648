//! `--init CHECKPOINT#branch` begins a run in the middle of another. The tests of `m2t-decision` say which keys it may change.

use std::fs;

use serde_json::Value;

use crate::fixture::{CommandFixture, Parent, TRAIN_HERE, listening_on};

const FROM: &str = "--init parent/checkpoints/step-000000003#branch";

#[test]
fn a_branch_that_changes_only_its_operation_ends_as_its_parent_on_other_devices() {
    let fixture = CommandFixture::with_parent(Parent::Plain, "parent");
    let keys = "checkpoint_every=2 checkpoint_interval=1ms loader_threads=1 loader_ahead=3 verify_every=2 ledger=full evaluate=light \
        online_probe=true measured_images=16 heartbeat_timeout=5s";
    let sets = keys.replace(' ', " --set run.");
    fixture.run(&format!("{TRAIN_HERE} {FROM} -d cpu:2 --set run.{sets}"), 0);

    assert_eq!(fixture.digest("outputs/parent-3"), fixture.digest("parent"));
    assert_eq!(
        fixture.column("outputs/parent-3", "step"),
        [4.0, 5.0, 6.0, 7.0, 8.0]
    );
    fixture.expect(
        "m2t audit outputs/parent-3",
        0,
        "branch: of parent at step 3, with the same recipe",
    );
}

#[test]
fn a_branch_needs_neither_its_parent_nor_its_journal() {
    let fixture = CommandFixture::with_parent(Parent::Evaluated, "parent");
    let coordinator = format!(
        "m2t-coordinator {FROM} --lr 0.025 --listen 127.0.0.1:0 --machines 1 -o branch --tensorboard"
    );

    // No worker comes, so this one stops before its first step.
    let mut stopped = fixture.start(&coordinator);
    listening_on(&stopped);
    fixture.run("m2t stop branch", 0);
    stopped.expect_exit(4);
    fixture.run("mv parent straight", 0);
    fs::remove_dir_all(fixture.path("branch/state")).unwrap();

    let mut again = fixture.start(&coordinator);
    listening_on(&again);
    fixture.run("m2t-worker --coordinator ./branch --devices cpu:1", 0);
    again.expect_exit(0);
    assert!(!again.output().contains("may still be training"));

    // The first step starts from the parent's state, and the second shows the other rate.
    let [own, parents] = ["branch", "straight"].map(|run| fixture.column(run, "loss"));
    assert!(
        own[0] == parents[3] && own[1] != parents[4],
        "{own:?} {parents:?}"
    );
    let [own, parents] = ["branch", "straight"].map(|run| fixture.column(run, "learning_rate"));
    assert_eq!(Vec::from_iter(own.iter().map(|rate| 2.0 * rate)), parents[3..]);

    let logs = fs::read_dir(fixture.path("branch/tensorboard")).unwrap();
    let events = Vec::from_iter(logs.flat_map(|file| fs::read(file.unwrap().path()).unwrap()));
    assert_eq!(
        String::from_utf8_lossy(&events).matches("learning_rate").count(),
        5
    );

    fixture.assert_answers(&format!(
        "0 | m2t audit branch | lr256 0.025 instead of
         0 | m2t report branch straight --to report.html |
         0 | cat report.html | parent at step 3
         0 | m2t report branch straight --to table.csv |
         0 | cat table.csv | 0.05 → 0.025 at step 3
         2 | {TRAIN_HERE} {FROM} -o branch | began with lr256 = 0.025, which
         2 | {TRAIN_HERE} --init straight/checkpoints/step-000000006#branch -o branch | began with --init
         2 | {TRAIN_HERE} --init straight/checkpoints/step-000000006#branch -o new --data data | differs from the data of the run"
    ));
    assert!(!fixture.path("new").exists());

    let record = fixture.run("cat branch/branch.json", 0);
    fixture.write(
        "branch/branch.json",
        &record.replace("\"step\": 3", "\"step\": 2"),
    );
    fixture.expect("m2t audit branch", 1, "branch.json names step 2");
}

#[test]
fn a_shorter_branch_with_another_method_cools_down_from_the_rate_of_its_parent() {
    let fixture = CommandFixture::with_parent(Parent::Plain, "parent");
    // Only a trainer finds this fault. The folder must remain free for another branch.
    let wide = "m2t-loss 1 wide\nprediction\nlow_dim\neq %1 256\nrequire %2 # low_dim = 256\nmean %0 0 1\nterm mean %4\nend\n";
    fixture.write("wide.loss", wide);
    fixture.expect(
        &format!("{TRAIN_HERE} {FROM} -o short --loss wide.loss"),
        2,
        "low_dim = 256",
    );

    let keys = "loss=infonce weight_decay=0.01 parameter_momentum=0.5 teacher_norm=batch augment.hue=0.05 dtype=bfloat16 pixels=24 steps=5";
    fixture.run(
        &format!(
            "{TRAIN_HERE} {FROM} -o short --set {}",
            keys.replace(' ', " --set ")
        ),
        0,
    );

    let [long, short] = ["parent", "short"].map(|run| fixture.column(run, "learning_rate"));
    assert!(
        short.len() == 2 && short[0] == long[3] && short[1] < long[5],
        "{short:?} {long:?}"
    );
    fixture.assert_answers(
        "0 | m2t audit short | clean
         0 | m2t export short --to a*b.pth |
         0 | cat a*b.md | # a\\*b.pth & steps: 8 → 5 at step 3",
    );
}

#[test]
fn the_profiler_takes_the_options_of_a_run() {
    let fixture = CommandFixture::with_parent(Parent::Plain, "parent");
    let losses = |options: &str| {
        let said = fixture.run(&format!("m2t-trainer measure --steps 1 {options}"), 0);
        let line = said.lines().find(|line| line.starts_with('{')).unwrap();
        line.parse::<Value>().unwrap()["losses"].clone()
    };
    assert_eq!(
        losses("-o parent --profile"),
        losses("-f tiny.toml -b 32 --world 4")
    );
}
