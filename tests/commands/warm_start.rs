//! Runs that begin with pretrained weights: `--init`.

use crate::fixture::{CommandFixture, listening_on};

const TRAIN: &str = "m2t train -f tiny.toml --data set/train --listen 127.0.0.1:0";

/// Returns a folder with photographs, and with `start.safetensors`: an encoder whose statistics are not the initial ones.
fn with_weights() -> CommandFixture {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    fixture.run(&format!("{TRAIN} -d cpu:1 --output first"), 0);
    fixture.run("m2t export first --to start.safetensors", 0);
    fixture
}

fn features(fixture: &CommandFixture, run: &str) -> Vec<f32> {
    fixture.run(&format!("m2t features {run} --data set/val --to {run}.npy"), 0);
    let bytes = std::fs::read(fixture.path(&format!("{run}.npy"))).unwrap();
    let (numbers, _) = bytes[bytes.len() - 16 * 64 * 4..].as_chunks();
    numbers.iter().map(|number| f32::from_le_bytes(*number)).collect()
}

fn distance(one: &[f32], other: &[f32]) -> f32 {
    let squares: f32 = one
        .iter()
        .zip(other)
        .map(|(one, other)| (one - other).powi(2))
        .sum();
    (squares / one.iter().map(|x| x * x).sum::<f32>()).sqrt()
}

#[test]
fn an_encoder_that_learns_nothing_stays_the_pretrained_one() {
    let fixture = with_weights();
    let start = features(&fixture, "first");
    let idle = format!("{TRAIN} -d cpu:1 --init start.safetensors --lr 0 --set run.evaluate=full");
    fixture.run(&format!("{idle} --output kept"), 0);
    assert!(distance(&start, &features(&fixture, "kept")) < 1e-4);
    let evaluations = fixture.json("kept/evaluations.jsonl");
    assert_eq!(evaluations[0]["step"], 0);
    assert_eq!(
        evaluations[0]["n_correct"],
        evaluations[evaluations.len() - 4]["n_correct"]
    );

    fixture.run(
        &format!("{idle} --output replaced --set encoder_statistics=batch"),
        0,
    );
    assert!(distance(&start, &features(&fixture, "replaced")) > 0.05);
}

#[test]
fn keys_for_pretrained_weights_may_not_waste_a_run() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    let recipe = "m2t recipe set -d cpu:1 -b 8 --set steps=3";
    fixture.expect(&format!("{recipe} --set frozen_steps=3"), 2, "the run has only 3");
    fixture.run(&format!("{recipe} --set frozen_steps=2"), 0);

    std::fs::write(fixture.path("warm.toml"), "encoder_statistics = 'fixed'").unwrap();
    fixture.expect(&format!("{recipe} -f warm.toml"), 2, "give them with --init");
    fixture.run(&format!("{recipe} --set encoder_statistics=fixed"), 0);
}

#[test]
fn a_warm_start_has_one_digest_from_a_file_or_a_run_and_in_every_placement() {
    let fixture = with_weights();
    let sets = "--set world=4 --set frozen_steps=3 --set parameter_momentum=0.9";
    fixture.run(
        &format!("{TRAIN} -d cpu:1 --init start.safetensors {sets} --output one"),
        0,
    );
    let line = format!(
        "m2t-coordinator --experiment tiny.toml --data set/train --output out --listen 127.0.0.1:0 --start-devices 3 \
         --init first {sets}"
    );
    let mut coordinator = fixture.start(&line);
    let mut worker = fixture.start(&format!(
        "m2t-worker --coordinator {} --devices cpu:3",
        listening_on(&coordinator)
    ));
    coordinator.expect_exit(0);
    worker.expect_exit(0);
    assert!(
        coordinator.output().contains("export    m2t export "),
        "{}",
        coordinator.output()
    );
    let digest = |run: &str| fixture.run(&format!("m2t checkpoint digest {run}"), 0);
    assert_eq!(digest("one"), digest("out"));
    assert!(fixture.run("m2t audit out", 0).contains("clean: 8 steps"));
    assert!(distance(&features(&fixture, "first"), &features(&fixture, "out")) > 1e-3);
}

#[test]
fn a_run_keeps_its_weights_without_their_file_and_never_begins_at_random_instead() {
    let fixture = with_weights();
    let warm = format!("{TRAIN} -d cpu:1 --output warm");
    fixture.run(&format!("{warm} --init start.safetensors"), 0);
    let digest = fixture.run("m2t checkpoint digest warm", 0);
    for (more, refusal) in [
        ("--output warm --init first", "began with --init"),
        ("--output first --init start.safetensors", "began without --init"),
        ("--output new --init weights/missing.pth", "weights/missing.pth"),
    ] {
        let said = fixture.run(&format!("{TRAIN} -d cpu:1 {more}"), 2);
        assert!(said.contains(refusal), "{more}: {said}");
    }

    // Only the record of the weights is left, as after a crash during the import.
    std::fs::create_dir(fixture.path("again")).unwrap();
    std::fs::copy(fixture.path("warm/init.json"), fixture.path("again/init.json")).unwrap();
    fixture.run(&format!("{TRAIN} -d cpu:1 --output again"), 0);
    assert_eq!(fixture.run("m2t checkpoint digest again", 0), digest);

    std::fs::remove_file(fixture.path("start.safetensors")).unwrap();
    let longer = fixture.run(
        &format!("{warm} --init start.safetensors --extend --set steps=9"),
        0,
    );
    assert!(longer.contains("finished at step 9"), "{longer}");
}

#[test]
fn a_warm_start_without_its_record_and_checkpoints_imports_the_same_weights_or_ends() {
    let fixture = with_weights();
    let warm = format!("{TRAIN} -d cpu:1 --init start.safetensors");
    fixture.run(&format!("{warm} --output whole"), 0);
    let digest = fixture.run("m2t checkpoint digest whole", 0);
    let start_coordinator = || {
        let line = "m2t-coordinator --experiment tiny.toml --data set/train --output out --listen 127.0.0.1:0 \
                    --start-devices 1 --init start.safetensors";
        let coordinator = fixture.start(line);
        let address = listening_on(&coordinator);
        fixture.run(&format!("m2t status --coordinator {address}"), 0);
        (
            coordinator,
            format!("m2t-worker --coordinator {address} --devices cpu:1"),
        )
    };
    let (mut coordinator, _) = start_coordinator();
    coordinator.signal(rustix::process::Signal::TERM);
    coordinator.expect_exit(4);

    // Only the journal knows the weights now.
    std::fs::remove_dir_all(fixture.path("out/checkpoints")).unwrap();
    std::fs::remove_file(fixture.path("out/imported.json")).unwrap();
    fixture.write("out/init.json", "{");
    std::fs::rename(
        fixture.path("start.safetensors"),
        fixture.path("kept.safetensors"),
    )
    .unwrap();
    fixture.run("m2t export whole --to start.safetensors", 0);
    let said = fixture.run(&format!("{TRAIN} -d cpu:1 --output out"), 2);
    assert!(said.contains("start.safetensors has changed since"), "{said}");

    std::fs::rename(
        fixture.path("kept.safetensors"),
        fixture.path("start.safetensors"),
    )
    .unwrap();
    fixture.run(&format!("{TRAIN} -d cpu:1 --output out"), 0);
    assert_eq!(fixture.run("m2t checkpoint digest out", 0), digest);
    let record = |run: &str| std::fs::read(fixture.path(&format!("{run}/init.json"))).unwrap();
    assert_eq!(record("out"), record("whole"));

    std::fs::remove_dir_all(fixture.path("out/checkpoints")).unwrap();
    let said = fixture.run(&format!("{warm} --output out --extend --set steps=9"), 2);
    assert!(said.contains("is missing or damaged"), "{said}");
}
