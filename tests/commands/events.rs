//! Ordinary events with real trainers: growing data, repeated signals, copied checkpoints, long epochs.

use std::fs;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;
use testbed::{Process, wait_for};

use crate::fixture::{CommandFixture, listening_on};

const TRAIN: &str = "m2t train -f tiny.toml --data set --listen 127.0.0.1:0";
/// Six steps per epoch, and no other checkpoints.
const RECIPE: &str = "--set batch=8 --set channels=4 --set run.checkpoint_every=0 --set run.measured_images=0 \
                      --set run.heartbeat_timeout=2s --set threads_per_device=1";

fn fixture() -> CommandFixture {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    fixture
}

fn n_steps(fixture: &CommandFixture) -> usize {
    let metrics = fs::read_to_string(fixture.path("out/metrics.jsonl"));
    metrics.unwrap_or_default().lines().count()
}

fn await_steps(fixture: &CommandFixture, n_more: usize) {
    let goal = n_steps(fixture) + n_more;
    wait_for("more steps", || (n_steps(fixture) >= goal).then_some(()));
}

fn has_checkpoint(fixture: &CommandFixture, step: usize) -> bool {
    fixture
        .path(&format!("out/checkpoints/step-{step:09}/manifest.json"))
        .exists()
}

fn digest(fixture: &CommandFixture, run: &str) -> String {
    fixture.run(&format!("m2t checkpoint digest {run}"), 0)
}

/// Adds an image, a class with a half-written image, and an empty class to both parts.
fn grow(fixture: &CommandFixture, name: &str) {
    for part in ["set/train", "set/val"] {
        let class = fixture.path(part).join("bricks");
        fs::copy(class.join("00000.jpg"), class.join(format!("{name}.jpg"))).unwrap();
        fixture.write(&format!("{part}/{name}/half.jpg"), "");
        fs::create_dir(fixture.path(&format!("{part}/{name}-empty"))).unwrap();
    }
}

#[test]
fn growing_data_change_neither_the_result_nor_its_evaluations() {
    let fixture = fixture();
    let recipe = format!(
        "{RECIPE} --set steps=96 --set run.evaluate=full --set run.evaluate_every=8 --set run.knn_k=3"
    );
    fixture.run(&format!("{TRAIN} {recipe} -d cpu:1 -o calm"), 0);

    let mut coordinator = fixture.start(&format!(
        "m2t-coordinator -f tiny.toml --data set --output out --listen 127.0.0.1:0 --start-devices 1 {recipe}"
    ));
    let address = listening_on(&coordinator);
    // Neither shares the output folder or a cache.
    let worker = |name: &str| -> Process {
        let options = format!("--coordinator {address} --devices cpu:1 --name {name} --spool {name}-spool");
        fixture.start(&format!("M2T_CACHE={name}-cache m2t-worker {options}"))
    };
    let mut first = worker("a");
    await_steps(&fixture, 2);

    grow(&fixture, "one");
    testbed::signal(first.children()[0], Signal::KILL);
    coordinator.wait_for_text("generation 2 trains");
    fixture.run("m2t pause out", 0);

    grow(&fixture, "two");
    let mut second = worker("b");
    second.wait_for_text("ready: 48 images");
    first.signal(Signal::TERM);
    first.expect_exit(4);
    assert_eq!(first.output().matches("ignores 2 new files").count(), 1);

    fixture.run("m2t resume out", 0);
    await_steps(&fixture, 2);
    coordinator.signal(Signal::TERM);
    coordinator.expect_exit(4);
    second.expect_exit(4);

    grow(&fixture, "three");
    let said = fixture.run(&format!("{TRAIN} {recipe} -d cpu:1 -o out"), 0);
    assert!(said.contains("ignores 6 new files"), "{said}");
    assert_eq!(digest(&fixture, "out"), digest(&fixture, "calm"));

    let [disturbed, calm] = ["out", "calm"].map(|run| -> Vec<[Value; 5]> {
        let fields = |line: &Value| {
            ["step", "method", "n_images", "n_memory", "n_correct"].map(|field| line[field].clone())
        };
        fixture
            .json(&format!("{run}/evaluations.jsonl"))
            .iter()
            .map(fields)
            .collect()
    });
    assert!(calm.len() >= 4);
    assert_eq!(disturbed, calm);
}

#[test]
fn a_signal_that_is_delivered_twice_leaves_a_checkpoint_of_the_last_step() {
    let fixture = fixture();
    let mut run = fixture.start(&format!("{TRAIN} {RECIPE} -d cpu:1 -o out --set steps=100000"));
    await_steps(&fixture, 1);

    run.signal(Signal::TERM);
    std::thread::sleep(Duration::from_millis(10));
    run.signal(Signal::TERM);
    run.expect_exit(4);

    let step = n_steps(&fixture);
    assert!(has_checkpoint(&fixture, step));
    assert!(run.output().contains(&format!("continues from step {step}")));
}

#[test]
fn checkpoints_by_time_change_no_bit() {
    let fixture = fixture();
    // All devices contribute to such a checkpoint, and the sums depend on their layout.
    let train = format!(
        "{TRAIN} {RECIPE} -d cpu:2 --set steps=4 --set teacher_statistics=local --set reduction=float"
    );
    fixture.run(&format!("{train} -o calm --set run.checkpoint_interval=1h"), 0);
    fixture.run(
        &format!("{train} -o out --set run.checkpoint_interval=1ms --set run.keep_checkpoints=9"),
        0,
    );

    assert_eq!(fixture.path("calm/checkpoints").read_dir().unwrap().count(), 1);
    assert!(has_checkpoint(&fixture, 2) || has_checkpoint(&fixture, 1));
    assert_eq!(digest(&fixture, "out"), digest(&fixture, "calm"));
}

#[test]
fn a_planned_regroup_keeps_the_checkpoint_that_is_due() {
    let fixture = fixture();
    let every_step = "--set batch=48 --set run.keep_checkpoints=10000";
    let mut run = fixture.start(&format!(
        "{TRAIN} {RECIPE} {every_step} -d cpu:1 -o out --time 2m"
    ));
    let step = run.wait_for_line("a regroup", |line| {
        let (_, rest) = line.split_once("formed generation 2 from step ")?;
        rest.split(' ').next()?.parse().ok()
    });

    await_steps(&fixture, 2);
    run.signal(Signal::TERM);
    run.expect_exit(4);
    assert!(has_checkpoint(&fixture, step) || run.output().contains("the disk is still busy"));
}

#[test]
fn an_extension_does_not_adopt_the_checkpoint_of_another_run() {
    let fixture = fixture();
    let train = format!("{TRAIN} {RECIPE} -d cpu:1");
    fixture.run(&format!("{train} -o out --set steps=2"), 0);
    fixture.run(&format!("{train} -o other --set steps=4"), 0);
    fixture.run("cp -r other/checkpoints/step-000000004 out/checkpoints", 0);
    assert!(
        fixture
            .run("m2t checkpoint path out", 0)
            .contains("out/checkpoints/step-000000002")
    );
    fixture.expect("m2t checkpoint path out", 0, "step-000000004 is passed over");
    fixture.expect("m2t eval out --data missing", 2, "step-000000004 is passed over");

    fixture.run(&format!("{train} -o out --set steps=4 --extend"), 0);
    assert_eq!(n_steps(&fixture), 4);
    assert_ne!(digest(&fixture, "out"), digest(&fixture, "other"));
    fixture.run("m2t audit out", 0);
    fixture.run(
        "diff -r other/checkpoints/step-000000004 out/checkpoints/step-000000004.damaged",
        0,
    );
}
