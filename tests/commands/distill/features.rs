//! A teacher that is a file of features, and features that later runs and new machines do not compute again.

use std::fs;

use testbed::{Binaries, FakeGpus, Process};

use super::{TRAIN, WIDTH, losses, teachers_file, train_with_a_killed_machine, with_teacher};
use crate::fixture::{CommandFixture, listening_on};
use crate::spools::newest;

const PASS: &str = "the teacher has computed the features of";

/// Writes `NAME.npy` with a row of two numbers for each of the `names`.
fn write_npy(fixture: &CommandFixture, name: &str, names: &[String], value: impl Fn(usize) -> f32) {
    let header = format!(
        "{{'descr': '<f4', 'fortran_order': False, 'shape': ({}, 2), }}\n",
        names.len()
    );
    let mut file = [
        &b"\x93NUMPY\x01\x00"[..],
        &(header.len() as u16).to_le_bytes(),
        header.as_bytes(),
    ]
    .concat();
    file.extend(
        (0..names.len())
            .flat_map(|row| [value(row), 1.0])
            .flat_map(f32::to_le_bytes),
    );
    fs::write(fixture.path(&format!("{name}.npy")), file).unwrap();
    fixture.write(&format!("{name}.files.txt"), &names.join("\r\n"));
}

fn of_teacher(fixture: &CommandFixture, run: &str) -> Vec<serde_json::Value> {
    let lines = fixture.json(&format!("{run}/evaluations.jsonl"));
    let own = lines.iter().filter(|line| line["encoder"] == "frozen");
    own.map(|line| line["n_correct"].clone()).collect()
}

#[test]
fn a_run_from_the_features_of_a_model_has_its_losses_and_survives_a_killed_machine() {
    let fixture = with_teacher();
    let class = fs::read_dir(fixture.path("set/train"))
        .unwrap()
        .next()
        .unwrap()
        .unwrap();
    fs::write(class.path().join("0.png"), "no image").unwrap();
    // The run's threads, because another number rounds differently.
    fixture.run(
        "m2t features vit --data set --all-images --threads 1 --to rows.safetensors",
        0,
    );
    let keys = "--set steps=40 --set world=4 --set run.evaluate=full --set run.evaluate_every=9";
    fixture.run(&format!("{TRAIN} {keys} --distill vit --output model"), 0);
    let keys = format!("{keys} --distill rows.safetensors");
    let said = fixture.run(&format!("{TRAIN} {keys} --output calm"), 0);
    assert_eq!(losses(&fixture, "calm"), losses(&fixture, "model"));
    assert!(said.contains(" % by its file of features"), "{said}");
    assert_eq!(of_teacher(&fixture, "calm").len(), 2);
    assert_eq!(of_teacher(&fixture, "calm"), of_teacher(&fixture, "model"));

    train_with_a_killed_machine(&fixture, &keys, || {
        fs::remove_file(fixture.path("rows.safetensors")).unwrap();
    });
    assert_eq!(
        newest(&fixture, "run").state_digest,
        newest(&fixture, "calm").state_digest
    );
    assert!(teachers_file(&fixture, "run").exists() && !fixture.path("run/features").exists());
}

#[test]
fn rows_that_are_missing_doubled_or_not_finite_are_refused_by_name() {
    let fixture = with_teacher();
    fixture.run("m2t features vit --data set/train --to all.npy", 0);
    let names = fs::read_to_string(fixture.path("all.files.txt")).unwrap();
    let names = Vec::from_iter(names.lines().map(|name| format!("./set/train/{name}")));
    let seventh = names[7].trim_start_matches("./set/train/");
    let number = |row| row as f32;
    write_npy(&fixture, "lacking", &[&names[..7], &names[8..]].concat(), number);
    write_npy(&fixture, "doubled", &[&names[..], &names[7..8]].concat(), number);
    write_npy(&fixture, "nan", &names, |row| {
        if row == 7 { f32::NAN } else { number(row) }
    });
    write_npy(&fixture, "equal", &names, |_| 1.0);
    write_npy(&fixture, "cut", &names, number);
    let whole = fs::read(fixture.path("cut.npy")).unwrap();
    fs::write(fixture.path("cut.npy"), &whole[..whole.len() - 1]).unwrap();
    fs::write(fixture.path("nameless.npy"), whole).unwrap();
    for (file, reason) in [
        ("lacking", &*format!("such as {seventh}; add their features")),
        ("doubled", &format!("several rows for set/train/{seventh};")),
        ("nan", &format!("not finite for set/train/{seventh};")),
        ("equal", "the same features for all images"),
        ("cut", "ends too early"),
        ("nameless", "nameless.files.txt"),
    ] {
        let said = fixture.run(&format!("m2t train set --output refused --distill {file}.npy"), 2);
        assert!(said.contains(reason) && said.lines().count() == 1, "{said}");
        assert!(!fixture.path("refused").exists());
    }
    // Without the held-out images, only the teacher's accuracy is missing.
    let keys = "--set steps=1 --set run.evaluate=full";
    fixture.run(&format!("{TRAIN} {keys} --distill all.npy --output part"), 0);
    assert_eq!(newest(&fixture, "part").recipe.model.low_dim as usize, WIDTH);
    assert!(of_teacher(&fixture, "part").is_empty() && !fixture.json("part/evaluations.jsonl").is_empty());
}

#[test]
fn a_second_run_on_a_machine_makes_no_pass_unless_the_cache_is_too_small() {
    let fixture = with_teacher();
    let train = |variables: &str, run: &str, keys: &str| {
        let said = fixture.run(
            &format!("{variables} {TRAIN} --set steps=9 --distill vit --output {run} {keys}"),
            0,
        );
        (said.contains(PASS), newest(&fixture, run).state_digest)
    };
    let (has_passed, _) = train("M2T_CACHE=own", "first", "--set run.evaluate=full");
    assert!(has_passed);
    let (has_passed, digest) = train("M2T_CACHE=own", "second", "--set run.evaluate=full --lr 0.01");
    // A run stores whatever it computes, also of the held-out images.
    assert!(!has_passed && !fixture.path("second/features").exists());
    for run in ["third", "fourth"] {
        assert_eq!(
            train("M2T_CACHE=small M2T_CACHE_SIZE=1000", run, "--lr 0.01"),
            (true, digest.clone())
        );
    }
}

#[test]
fn gpus_of_a_new_machine_get_the_features_from_the_others() {
    let fixture = with_teacher();
    let gpus = FakeGpus::new(fixture.path("gpus"));
    let on_gpus = |line: &str, cache: &str| {
        let (program, arguments) = line.split_once(' ').unwrap();
        let mut command = gpus.command(&Binaries::get().path(program));
        command.args(arguments.split(' ')).current_dir(fixture.path(""));
        Process::start(
            line,
            command
                .env("M2T_TOKENS", fixture.path("tokens"))
                .env("M2T_CACHE", fixture.path(cache)),
        )
    };
    let mut coordinator = fixture.start(
        "m2t-coordinator --experiment small.toml --data set/train --listen 127.0.0.1:0 --distill vit --output run \
         --start-devices 1 --set steps=10000 --set dtype=bfloat16",
    );
    let worker = format!("m2t-worker --coordinator {}", listening_on(&coordinator));
    let mut first = on_gpus(&format!("{worker} --name a --devices 0-0"), "a");
    first.wait_for_text(&format!("{PASS} 140 images"));
    let mut second = on_gpus(&format!("{worker} --name b --devices 1-1 --spool spool"), "b");
    coordinator.wait_for_text("generation 2 trains");
    let n_steps = || {
        fixture
            .json("run/metrics.jsonl")
            .iter()
            .filter(|line| line["generation"] == 2)
            .count()
    };
    while n_steps() < 3 {
        assert!(coordinator.ended().is_none(), "{}", coordinator.tail());
        std::thread::sleep(std::time::Duration::from_millis(100));
    }
    fixture.run("m2t stop run", 0);
    coordinator.expect_exit(4);
    assert_eq!((first.output() + &second.output()).matches(PASS).count(), 1);
    // A machine stores in its own cache whatever it computes.
    assert!(fixture.path("a/features").exists() && !fixture.path("b/features").exists());

    for command in [
        "knn vit --data set",
        "probe run --data set --folds 2",
        "features vit --data set/val --to rows.npy",
    ] {
        let of_cpu = fixture.run(&format!("m2t {command}"), 0);
        let mut on_gpu = on_gpus(&format!("m2t {command} --gpu 2"), "a");
        on_gpu.expect_exit(0);
        let result = |said: &str| {
            said.lines()
                .find(|line| line.starts_with(['{', 'w']))
                .unwrap()
                .to_owned()
        };
        assert_eq!(result(&on_gpu.output()), result(&of_cpu));
    }
    assert!(
        fs::read(fixture.path("gpus/gpu2.counts"))
            .unwrap()
            .iter()
            .any(|byte| *byte > 0)
    );
    assert_eq!(gpus.races(), "");
}
