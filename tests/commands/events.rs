//! Ordinary events with real trainers: growing data, repeated signals, copied checkpoints, long epochs.

use std::fs;
use std::time::Duration;

use m2t_common::recipe::random::RandomStream;
use rustix::process::Signal;
use serde_json::Value;
use testbed::{Process, wait_for};

use crate::fixture::{BRIEF, CommandFixture, NARROW, listening_on};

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

pub(crate) fn await_steps(fixture: &CommandFixture, n_more: usize) {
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

/// Writes an image whose left part is reddish, or its mask with a border that is `shift` pixels off.
fn write_street(fixture: &CommandFixture, kind: &str, number: u64, shift: u64) {
    let mut random = RandomStream::new("street", &[number]);
    let is_left = |pixel: u64| (pixel % 32 < 6 + number % 20 + shift) == number.is_multiple_of(2);
    let (name, mut file) = match kind {
        "images" => (format!("{number}.ppm"), b"P6 32 32 255 ".to_vec()),
        _ => (format!("{number}.pgm"), b"P5 32 32 255 ".to_vec()),
    };
    for class in (0..32 * 32).map(|pixel| u8::from(is_left(pixel))) {
        match kind {
            "images" => file.extend([class, 0, 1 - class].map(|is_on| 50 * is_on + random.below(200) as u8)),
            _ => file.push(class),
        }
    }

    let folder = fixture.path("streets").join(kind);
    fs::create_dir_all(&folder).unwrap();
    fs::write(folder.join(name), file).unwrap();
}

pub(crate) fn streets() -> CommandFixture {
    let fixture = CommandFixture::new();
    (0..48).for_each(|number| write_street(&fixture, "images", number, 0));
    (0..12).for_each(|number| write_street(&fixture, "masks", number, 0));
    fixture
}

#[test]
fn changing_masks_change_neither_the_miou_nor_the_best_checkpoint() {
    let fixture = streets();
    let recipe = format!(
        "-f tiny.toml --data streets --listen 127.0.0.1:0 {RECIPE} --set run.evaluate_masks=true --set pixels=32 \
         --set run.evaluate_every=4 --set run.keep_checkpoints=1"
    );
    let first = format!("{recipe} --set steps=72");
    let extension = format!("m2t train {recipe} --set steps=78 --extend -d cpu:1");
    fixture.run(&format!("m2t train {first} -d cpu:1 -o calm"), 0);
    let calm = fixture.run(&format!("{extension} -o calm"), 0);

    let mut coordinator = fixture.start(&format!(
        "m2t-coordinator {first} --output out --start-devices 2 --min-devices 2"
    ));
    let address = listening_on(&coordinator);
    // Neither shares the output folder or a cache.
    let [mut a, mut b] = ["a", "b"].map(|name| {
        let options = format!("--coordinator {address} --devices cpu:1 --name {name} --spool {name}-spool");
        fixture.start(&format!("M2T_CACHE={name}-cache m2t-worker {options}"))
    });
    await_steps(&fixture, 1);

    write_street(&fixture, "masks", 12, 0);
    write_street(&fixture, "masks", 1, 5);
    testbed::signal(b.children()[0], Signal::KILL);
    coordinator.wait_for_text("generation 2 trains");
    for process in [&mut coordinator, &mut a, &mut b] {
        process.expect_exit(0);
    }
    assert_eq!(b.output().matches("ignoring the masks or boxes").count(), 1);

    fixture.write("streets/masks/2.pgm", "P5 32");
    fs::remove_file(fixture.path("streets/masks/3.pgm")).unwrap();
    let said = fixture.run(&format!("{extension} -o out"), 0);
    assert!(
        said.contains("ignoring the masks or boxes") && !calm.contains("ignoring"),
        "{said}"
    );

    let [disturbed, calm] = ["out", "calm"].map(|run| {
        let lines = fixture.json(&format!("{run}/evaluations.jsonl"));
        let results = Vec::from_iter(lines.iter().map(|line| line["segmentation"].clone()));
        let best = m2t_run_files::quality::best_checkpoint(&fixture.path(run))
            .unwrap()
            .unwrap();
        (results, best.1.step.0, digest(&fixture, run))
    });
    assert_eq!(disturbed, calm);
    assert_eq!(calm.0.len(), 5);
    assert!(calm.1 > 0, "{calm:?}");
}

#[test]
fn copies_among_the_held_out_masks_and_a_best_without_training_are_reported() {
    let fixture = streets();
    fixture.run("mkdir set/", 0);
    for split in ["train", "val"] {
        fixture.run(&format!("cp -r streets set/{split}"), 0);
    }

    let warning = "the mIoU is too high: 12 of the 12 held-out images are copies";
    fixture.expect(&format!("m2t recipe set -d cpu:1 {NARROW}"), 0, warning);
    let said = fixture.run(
        &format!("m2t train set {BRIEF} {NARROW} --set initial_filters=random -o out"),
        0,
    );
    assert!(said.matches(warning).count() >= 2, "{said}");

    fixture.expect(
        "m2t export out --best --to best.safetensors",
        2,
        "that its verdict doubts",
    );

    // Only the start remains evaluated, and has a checkpoint.
    fixture.run("m2t export out --to weights.safetensors", 0);
    fixture.run(&format!("m2t train streets {BRIEF} --init weights.safetensors --set pixels=32 --set hidden_dim=32 --set run.keep_checkpoints=9 -o second"), 0);
    let lines = fixture.json("second/evaluations.jsonl");
    let of_start = lines.iter().filter(|line| line["step"] == 0);
    fixture.write(
        "second/evaluations.jsonl",
        &String::from_iter(of_start.map(|line| format!("{line}\n"))),
    );
    let why = "takes the initial weights, because no later step was evaluated";
    fixture.expect("m2t export second --best --to best.safetensors", 0, why);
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
