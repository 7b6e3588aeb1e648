//! Ordinary events with real trainers: growing data, changing masks, and checkpoints that fall due by the clock.

use std::fs;

use m2t_common::recipe::random::RandomStream;
use rustix::process::Signal;
use serde_json::Value;

use crate::disk::new_cache;
use crate::fixture::{BRIEF, CommandFixture, NARROW, TRAIN_HERE, assert_says, listening_on};

/// Six steps per epoch, and no other checkpoints.
const RECIPE: &str = "-f tiny.toml --set batch=8 --set channels=4 --set run.checkpoint_every=0 --set run.measured_images=0 \
                      --set run.heartbeat_timeout=5s";

/// Returns the `fields` of each line in a file of a run.
fn fields(fixture: &CommandFixture, file: &str, fields: &[&str]) -> Vec<Vec<Value>> {
    let of_line = |line: &Value| Vec::from_iter(fields.iter().map(|field| line[field].clone()));
    Vec::from_iter(fixture.json(file).iter().map(of_line))
}

/// Trains on `set` while `disturb` changes it, first under a trainer that is replaced, and then under a machine that has seen
/// neither the output folder nor a cache. Steps and evaluations must be those of a run on the unchanged images.
fn assert_undisturbed(fixture: &CommandFixture, options: &str, disturb: impl Fn(), note: &str) {
    fixture.run("cp -r set unchanged", 0);
    let recipe = format!("{RECIPE} {options} --set steps=100000 --listen 127.0.0.1:0");
    let mut coordinator = fixture.start(&format!(
        "m2t-coordinator {recipe} --data set -o out --machines 1"
    ));
    let address = listening_on(&coordinator);
    let worker = |name: &str| {
        new_cache(fixture, &format!("{name}-cache"));
        let options = format!("--coordinator {address} --devices cpu:1 --name {name} --spool {name}-spool");
        fixture.start(&format!("M2T_CACHE={name}-cache m2t-worker {options}"))
    };
    let mut first = worker("a");
    fixture.await_steps("out", 1);

    disturb();
    testbed::signal(first.children()[0], Signal::KILL);
    coordinator.wait_for_text("generation 2 trains");
    fixture.run("m2t pause out", 0);
    coordinator.wait_for_text("paused at step");
    let mut second = worker("b");
    second.wait_for_text("ready: 48 images");
    fixture.run("m2t resume out", 0);
    coordinator.wait_for_text("on 2 devices");
    fixture.await_steps("out", 8);
    coordinator.signal(Signal::TERM);
    for process in [&mut coordinator, &mut first, &mut second] {
        process.expect_exit(4);
    }
    assert_says(&second.output(), note);

    let mut calm = fixture.start(&format!("m2t train -d cpu:1 {recipe} --data unchanged -o calm"));
    let n_steps = fixture.n_steps("out");
    testbed::wait_for("the calm run", || {
        (fixture.n_steps("calm") > n_steps).then_some(())
    });
    calm.signal(Signal::TERM);
    calm.expect_exit(4);
    assert_says(&calm.output(), &format!("!{note}"));

    let results = [
        "step",
        "method",
        "n_images",
        "n_memory",
        "n_correct",
        "segmentation",
    ];
    for (file, names) in [("metrics", &["step", "loss"][..]), ("evaluations", &results)] {
        let [disturbed, calm] =
            ["out", "calm"].map(|run| fields(fixture, &format!("{run}/{file}.jsonl"), names));
        assert!(
            disturbed.len() > 1 && calm.starts_with(&disturbed),
            "{disturbed:?}\n{calm:?}"
        );
    }
}

#[test]
fn growing_data_change_neither_the_steps_nor_the_evaluations() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    // Both parts get an image, a class with a half-written image, and an empty class.
    let grow = || {
        for part in ["set/train", "set/val"] {
            fixture.run(&format!("cp {part}/bricks/00000.jpg {part}/bricks/new.jpg"), 0);
            fixture.write(&format!("{part}/new/half.jpg"), "");
            fs::create_dir(fixture.path(part).join("empty")).unwrap();
        }
    };
    assert_undisturbed(
        &fixture,
        "--set run.evaluate=full --set run.knn_k=3",
        grow,
        "ignores 2 new files",
    );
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

    let folder = fixture.path("set").join(kind);
    fs::create_dir_all(&folder).unwrap();
    fs::write(folder.join(name), file).unwrap();
}

/// Has 48 images in `set`, of which 12 have masks.
pub(crate) fn streets() -> CommandFixture {
    let fixture = CommandFixture::new();
    (0..48).for_each(|number| write_street(&fixture, "images", number, 0));
    (0..12).for_each(|number| write_street(&fixture, "masks", number, 0));
    fixture
}

#[test]
fn changing_masks_do_not_change_the_miou() {
    let fixture = streets();
    let relabel = || {
        write_street(&fixture, "masks", 12, 0);
        write_street(&fixture, "masks", 1, 5);
        fixture.write("set/masks/2.pgm", "P5 32");
        fs::remove_file(fixture.path("set/masks/3.pgm")).unwrap();
    };
    assert_undisturbed(
        &fixture,
        "--set run.evaluate_masks=true --set pixels=32",
        relabel,
        "ignoring the masks or boxes",
    );
}

#[test]
fn copies_among_the_held_out_masks_are_reported() {
    let fixture = streets();
    for line in ["mkdir twice", "cp -r set twice/train", "cp -r set twice/val"] {
        fixture.run(line, 0);
    }

    let said = fixture.run(
        &format!("m2t train twice {BRIEF} {NARROW} --set initial_filters=random -o out"),
        0,
    );
    let warning = "the mIoU is too high: 12 of the 12 held-out images are copies";
    assert!(said.matches(warning).count() >= 2, "{said}");
    fixture.expect(
        "m2t export out --best --to best.safetensors",
        2,
        "that its verdict doubts",
    );
}

#[test]
fn checkpoints_by_time_change_no_bit() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    // All devices contribute to such a checkpoint, and the sums depend on their layout.
    let train = format!(
        "{TRAIN_HERE} {RECIPE} --data set -d cpu:2 --set steps=4 --set teacher_statistics=local --set reduction=float"
    );
    for (run, interval) in [("calm", "1h"), ("out", "1ms")] {
        fixture.run(
            &format!("{train} -o {run} --set run.checkpoint_interval={interval}"),
            0,
        );
    }

    let [calm, out] =
        ["calm", "out"].map(|run| fixture.path(run).join("checkpoints").read_dir().unwrap().count());
    assert!(calm == 1 && out > 1, "{calm} and {out} checkpoints");
    assert_eq!(fixture.digest("out"), fixture.digest("calm"));
}

#[test]
fn a_planned_regroup_keeps_the_checkpoint_that_is_due() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    let every_step = "--set run.checkpoint_every=1 --set run.keep_checkpoints=10000";
    let mut run = fixture.start(&format!(
        "{TRAIN_HERE} {RECIPE} {every_step} --data set -o out --time 10m"
    ));
    let step: u64 = run.wait_for_line("a regroup", |line| {
        let (_, rest) = line.split_once("formed generation 2 from step ")?;
        rest.split(' ').next()?.parse().ok()
    });

    fixture.await_steps("out", 2);
    run.signal(Signal::TERM);
    run.expect_exit(4);
    let checkpoint = fixture.path(&format!("out/checkpoints/step-{step:09}/manifest.json"));
    assert!(checkpoint.exists() || run.output().contains("the disk is still busy"));
}
