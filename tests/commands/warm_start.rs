//! Runs that begin with pretrained weights: `--init`.

use std::fs;

use rustix::process::Signal;
use safetensors::SafeTensors;

use crate::fixture::{CommandFixture, Parent, TRAIN_HERE, assert_says, listening_on};

const RUN: &str = "-f tiny.toml --data set/train --set steps=2";

/// Has the run `first`, and its encoder as `start.safetensors`.
fn with_weights() -> CommandFixture {
    let fixture = CommandFixture::with_parent(Parent::Plain, "first");
    fixture.run("m2t export first --to start.safetensors", 0);
    fixture
}

/// Lets a coordinator import its weights, and stops it before the first step.
fn import(fixture: &CommandFixture, options: &str) {
    let mut coordinator = fixture.start(&format!("m2t-coordinator {RUN} --listen 127.0.0.1:0 {options}"));
    fixture.run(
        &format!("m2t status --coordinator {}", listening_on(&coordinator)),
        0,
    );
    coordinator.signal(Signal::TERM);
    coordinator.expect_exit(4);
}

#[test]
fn an_encoder_that_learns_nothing_stays_the_pretrained_one_whatever_becomes_of_its_file() {
    let fixture = with_weights();
    // Without this key, the file is not m2t's and states nothing.
    let mut bare = fs::read(fixture.path("start.safetensors")).unwrap();
    let key = bare.windows(11).position(|text| text == b"m2t_version").unwrap();
    bare[key] = b'x';
    fs::write(fixture.path("bare.safetensors"), &bare).unwrap();

    let warm =
        format!("{TRAIN_HERE} {RUN} --lr 0 --set run.evaluate=full --set run.evaluate_student=false -o warm");
    let said = fixture.run(&format!("{warm} --init bare.safetensors"), 0);
    assert_says(
        &said,
        "for the pretrained weights: & does not state & bare.safetensors#input=caffe",
    );
    let evaluations = fixture.json("warm/evaluations.jsonl");
    let [start, end] = [&evaluations[0], &evaluations[evaluations.len() - 2]];
    assert!(
        start["step"] == 0 && end["step"] == 2 && start["outcomes"] == end["outcomes"],
        "{evaluations:?}"
    );

    fixture.run("m2t export warm --to end.safetensors", 0);
    let end = fs::read(fixture.path("end.safetensors")).unwrap();
    let [start, end] = [&bare, &end].map(|bytes| SafeTensors::deserialize(bytes).unwrap());
    for (name, tensor) in start.iter().filter(|(name, _)| !name.ends_with("tracked")) {
        let [old, new] = [tensor, end.tensor(name).unwrap()].map(|tensor| tensor.data().as_chunks().0);
        let is_near = |(old, new): (&[u8; 4], &[u8; 4])| {
            (f32::from_le_bytes(*old) - f32::from_le_bytes(*new)).abs() < 1e-5
        };
        assert!(old.iter().zip(new).all(is_near), "{name}");
    }

    // These commands train nothing.
    fixture.fake_trainers();
    fixture.assert_answers(&format!(
        "0 | m2t recipe -f tiny.toml --init bare.safetensors#input=0..1 | std = [1.0, 1.0, 1.0] & !does not state
         2 | {warm} --init first | began with --init
         2 | {TRAIN_HERE} -o first --init start.safetensors | began without --init
         0 | rm bare.safetensors |
         0 | {warm} --init bare.safetensors | finished at step 2 & !has changed
         0 | sed -i /\"step\":2/d warm/evaluations.jsonl |
         0 | m2t export warm --best --to best.safetensors | takes the initial weights, because no later step was evaluated"
    ));
}

#[test]
fn every_way_to_give_the_weights_begins_with_one_state() {
    let fixture = with_weights();
    let first_state = |run: &str| {
        let manifest = fixture.newest(&format!("{run}/checkpoints/step-000000000"));
        (manifest.recipe_digest, manifest.state_digest)
    };
    import(&fixture, "--init start.safetensors -o file");
    import(&fixture, "--init first -o run");
    fixture.run(&format!("m2t import first {RUN} -o imported"), 0);
    // Only the record of the weights is left, as after a crash during the import.
    fixture.write("again/init.json", &fixture.run("cat file/init.json", 0));
    import(&fixture, "-o again");
    for run in ["run", "imported", "again"] {
        assert_eq!(first_state(run), first_state("file"), "{run}");
    }

    // Only the journal knows the weights now. The run must take the same ones, and never begin at random.
    fixture.write("file/init.json", "{");
    fixture.assert_answers(&format!(
        "0 | rm -r file/checkpoints file/imported.json |
         0 | mv start.safetensors kept.safetensors |
         0 | m2t export first/checkpoints/step-000000003 --to start.safetensors |
         2 | {TRAIN_HERE} {RUN} -o file | start.safetensors has changed since
         0 | mv kept.safetensors start.safetensors |
         0 | {TRAIN_HERE} {RUN} -o file | finished at step 2
         0 | cmp file/init.json again/init.json |"
    ));
    assert_eq!(first_state("file"), first_state("again"));

    fixture.assert_answers(&format!(
        "0 | m2t export file --to other.safetensors |
         0 | mv other.safetensors start.safetensors |
         0 | {TRAIN_HERE} {RUN} -o file --init start.safetensors | warning & has changed since the run
         0 | rm -r file/checkpoints |
         2 | {TRAIN_HERE} {RUN} -o file --extend --set steps=9 | is missing or damaged"
    ));
}
