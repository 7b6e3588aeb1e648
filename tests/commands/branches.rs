//! `--init CHECKPOINT#branch` begins a run in the middle of another.

use std::fs;

use testbed::Variants;

use crate::fixture::{CommandFixture, succeed};

const HERE: &str = "--listen 127.0.0.1:0";
const FROM: &str = "--init parent/checkpoints/step-000000003#branch";
const FIVE_VIEWS: &str =
    "--set views.small=2 --set views.small_pixels=8 --set views.cutout=1 --set views.cutout_pixels=16";

const COLOURS: &str = r#"
base = "8x_2080ti_100e"
arch = "resnet18"
channels = 8
hidden_dim = 32
low_dim = 16
pixels = 64
dtype = "float64"
world = 1
batch = 8
steps = 6
warmup_epochs = 1
optimizer = "sgd"
lr256 = 1.28
weight_decay = 1e-3
parameter_momentum = 0.9
[augment]
jitter_p = 0.0
grayscale_p = 0.0
blur_p = [0.0, 0.0]
solarize_p = [0.0, 0.0]
mean = [0.0, 0.0, 0.0]
std = [1.0, 1.0, 1.0]
[run]
keep_checkpoints = 9
measured_images = 0
online_probe = false
"#;

/// Trains `parent` for eight steps, and keeps its checkpoint of step 3.
fn with_parent(options: &str) -> CommandFixture {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    let line = format!("m2t train -f tiny.toml --data set/train -d cpu:1 {HERE} -o parent {options}");
    fixture.run(&format!("{line} --set run.keep_checkpoints=9"), 0);
    fixture
}

fn digest(fixture: &CommandFixture, run: &str) -> String {
    fixture.run(&format!("m2t checkpoint digest {run}"), 0)
}

#[test]
fn a_branch_that_changes_nothing_ends_as_its_parent_on_other_devices() {
    for views in Variants::asked_for().one_of(["", FIVE_VIEWS]) {
        let fixture = with_parent(views);
        fixture.run(&format!("m2t train {FROM} -d cpu:2 {HERE}"), 0);
        assert_eq!(digest(&fixture, "outputs/parent-3"), digest(&fixture, "parent"));

        let steps = fixture.json("outputs/parent-3/metrics.jsonl");
        assert_eq!(
            Vec::from_iter(steps.iter().map(|line| &line["step"])),
            [4, 5, 6, 7, 8]
        );
        let audit = fixture.run("m2t audit outputs/parent-3", 0);
        assert!(
            audit.contains("branch: of parent at step 3, with the same recipe"),
            "{audit}"
        );
    }
}

#[test]
fn a_branch_needs_neither_its_parent_nor_its_journal() {
    let fixture = with_parent("");
    let line = format!("m2t train {FROM} --lr 0.01 -d cpu:1 {HERE}");
    fixture.run(&format!("{line} -o twin"), 0);
    assert_ne!(digest(&fixture, "twin"), digest(&fixture, "parent"));
    fixture.run("cp -r parent straight", 0);

    // No worker comes, so this one stops before its first step.
    let coordinator = format!("m2t-coordinator {FROM} --lr 0.01 {HERE} -o branch --tensorboard");
    let mut stopped = fixture.start(&coordinator);
    crate::fixture::listening_on(&stopped);
    fixture.run("m2t stop branch", 0);
    stopped.expect_exit(4);
    fs::remove_dir_all(fixture.path("parent")).unwrap();
    fs::remove_dir_all(fixture.path("branch/state")).unwrap();

    let mut again = fixture.start(&coordinator);
    crate::fixture::listening_on(&again);
    fixture.run("m2t-worker --coordinator ./branch --devices cpu:2", 0);
    again.expect_exit(0);
    assert!(!again.output().contains("may still be training"));
    assert_eq!(digest(&fixture, "branch"), digest(&fixture, "twin"));
    fixture.expect("m2t audit branch", 0, "lr256 0.01 instead of");
    fixture.expect(&format!("{line} -o branch"), 0, "finished at step 8");
    fixture.run("m2t report branch twin --to report.html", 0);
    fixture.expect("cat report.html", 0, "parent at step 3");
    for run in ["branch", "straight"] {
        fixture.run(&format!("m2t knn {run} --data set"), 0);
    }
    fixture.run("m2t report branch straight --to table.csv", 0);
    fixture.expect("cat table.csv", 0, "0.05 → 0.01 at step 3");

    let logs = fs::read_dir(fixture.path("branch/tensorboard")).unwrap();
    let events = Vec::from_iter(logs.flat_map(|file| fs::read(file.unwrap().path()).unwrap()));
    assert_eq!(
        String::from_utf8_lossy(&events).matches("learning_rate").count(),
        5
    );

    let record = fs::read_to_string(fixture.path("branch/branch.json")).unwrap();
    fixture.write(
        "branch/branch.json",
        &record.replace("\"step\": 3", "\"step\": 2"),
    );
    fixture.expect("m2t audit branch", 1, "branch.json names step 2");
}

#[test]
fn a_branch_changes_only_what_leaves_state_and_batches_alone() {
    let fixture = with_parent("");
    for (options, words) in [
        ("-b 32", "`batch`"),
        ("--seed 9", "`seed`"),
        ("--world 1", "`world`"),
        ("--set low_dim=4", "`low_dim`"),
        ("--set optimizer=adamw", "`optimizer`"),
        ("--set optimizer=lars", "`optimizer`"),
        ("--set dtype=float64", "`dtype`"),
        ("--set loss=infonce_student", "momentum teacher"),
        ("--set views.small=1 --set views.small_pixels=8", "kinds of views"),
        ("--set steps=3", "would end at step 3"),
        ("--data data", "differs from the data of the run in"),
        ("--distill parent", "without --distill"),
    ] {
        fixture.expect(&format!("m2t train {FROM} {HERE} -o refused {options}"), 2, words);
    }
    fixture.expect(
        "m2t train --init parent#branch -o refused",
        2,
        "earlier checkpoint",
    );
    fixture.expect(
        "m2t train --init data#branch --data data -o refused",
        2,
        "is no checkpoint",
    );
    let deleted = "m2t train --init parent/checkpoints/step-000000004#branch -o refused";
    fixture.expect(deleted, 2, "its run has those of the steps 3, 6, 8");
    assert!(!fixture.path("refused").exists());

    let keys = "loss=infonce weight_decay=0.01 parameter_momentum=0.5 teacher_norm=batch \
        augment.hue=0.05 dtype=bfloat16 pixels=24 steps=5";
    let sets = keys.replace(' ', " --set ");
    fixture.run(
        &format!("m2t train {FROM} -d cpu:1 {HERE} -o other --set {sets}"),
        0,
    );
    fixture.run("m2t audit other", 0);
    let later = "m2t train --init parent/checkpoints/step-000000006#branch -o other";
    fixture.expect(later, 2, "began with --init");
}

#[test]
fn a_branch_with_half_the_learning_rate_agrees_with_pytorch() {
    let fixture = CommandFixture::new();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/clients/branch.py");
    let Some(mut python) = fixture.python(script) else {
        return;
    };
    succeed(python.arg("images"));
    fixture.write("colours.toml", COLOURS);

    fixture.run(
        &format!("m2t train -f colours.toml --data colours -d cpu:1 {HERE} -o parent"),
        0,
    );
    fixture.run(&format!("m2t train {FROM} --lr 0.64 -d cpu:1 {HERE} -o half"), 0);
    let checkpoints = [
        "parent/checkpoints/step-000000003",
        "half/checkpoints/step-000000006",
    ];
    succeed(fixture.python(script).unwrap().arg("compare").args(checkpoints));
}

#[test]
fn the_profiler_takes_the_options_of_a_run() {
    let fixture = with_parent("");
    let losses = |options: &str| {
        let said = fixture.run(&format!("m2t-trainer measure --steps 1 {options}"), 0);
        let line = said.lines().find(|line| line.starts_with('{')).unwrap();
        serde_json::from_str::<serde_json::Value>(line).unwrap()["losses"].clone()
    };
    let of_run = losses("-o parent --profile");
    assert_eq!(of_run, losses("-f tiny.toml -b 32 --world 4"));
    assert_ne!(of_run, losses("-f tiny.toml -b 32"));
    fixture.expect("m2t-trainer measure -f linear_byol", 2, "linear evaluation");
}
