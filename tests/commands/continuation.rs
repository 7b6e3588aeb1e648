//! `--init RUN#continue` trains a finished run further. The tests of `m2t-decision` say which keys it keeps.

use safetensors::SafeTensors;

use crate::fixture::{BRIEF, CommandFixture, NARROW, Parent, assert_says};

/// Returns the file with the whole state of a run or a checkpoint.
pub(crate) fn state(fixture: &CommandFixture, source: &str) -> Vec<u8> {
    fixture.run(
        &format!("m2t export {source} --what all --to state.safetensors"),
        0,
    );
    std::fs::read(fixture.path("state.safetensors")).unwrap()
}

#[test]
fn heads_teacher_and_every_predictor_stay_and_the_earlier_run_is_the_baseline() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    fixture.run(
        "m2t data synth more --classes 4 --train-per-class 8 --val-per-class 2 --pixels 40 --seed 1",
        0,
    );
    let preset =
        "-f mulan_resnet50 --world 1 --set arch=resnet18 --set projector_layers=3 --set warmup_epochs=0";
    fixture.run(
        &format!("m2t train --data set {preset} {BRIEF} {NARROW} -o first"),
        0,
    );
    fixture.expect(
        &format!("m2t train set more {BRIEF} --init first#continue -o second"),
        0,
        "the earlier run",
    );

    let [first, second] = ["first", "second"].map(|run| fixture.newest(run).recipe);
    assert_eq!(first.model, second.model);
    assert_eq!(first.training.views, second.training.views);
    let states = ["first", "second/checkpoints/step-000000000"].map(|source| state(&fixture, source));
    let [end, start] = states
        .each_ref()
        .map(|bytes| SafeTensors::deserialize(bytes).unwrap());
    assert_says(
        &end.names().join(" "),
        "teacher.fc. & fc.middle.0 & fc.predictors.small.4 & fc.predictors.cutout.7",
    );
    for (name, tensor) in end.iter().filter(|(name, _)| !name.starts_with("momentum")) {
        assert!(start.tensor(name).unwrap() == tensor, "{name}");
    }

    // This one drops two predictors.
    let two_views = "--set views.small=0 --set views.cutout=0";
    fixture.assert_answers(&format!(
        "0 | m2t train more {BRIEF} --init second#continue {two_views} -o third | finished at step 3
         0 | m2t export third --to third.pth |
         0 | cat third.md | a run at step 3, on 80 images & a run at step 3, on 48 images
         2 | m2t train more {BRIEF} --init third.pth#continue | continue
         2 | m2t train set more {BRIEF} --init second#continue -o second | began with --init"
    ));
}

#[test]
fn a_distillation_continues_without_the_source_of_its_teacher() {
    let fixture = CommandFixture::with_parent(Parent::Plain, "teacher");
    fixture.run(
        &format!("m2t train -f demo --data set {BRIEF} {NARROW} --distill teacher -o first"),
        0,
    );
    std::fs::remove_dir_all(fixture.path("teacher")).unwrap();

    fixture.expect(
        &format!("m2t train set {BRIEF} --init first#continue -o second"),
        0,
        "the earlier run",
    );
    let [first, second] = ["first", "second"].map(|run| fixture.newest(run).recipe.training.distill.unwrap());
    assert_eq!(first, second);
}

#[test]
fn other_images_of_the_same_names_take_the_measured_range_but_not_the_features_of_the_earlier_run() {
    let fixture = CommandFixture::with_parent(Parent::Plain, "teacher");
    // Uncompressed frames have equal sizes too.
    for (day, white) in [("monday", 4_000), ("copy", 4_000), ("tuesday", 60_000)] {
        std::fs::create_dir(fixture.path(day)).unwrap();
        for number in 1..=16u32 {
            let mut bytes = b"P5 32 32 65535\n".to_vec();
            bytes.extend((0..1024).flat_map(|place| ((place * number * 61 % white) as u16).to_be_bytes()));
            std::fs::write(fixture.path(&format!("{day}/frame{number}.pgm")), bytes).unwrap();
        }
    }
    fixture.run("m2t features teacher --data monday --to rows.safetensors", 0);
    fixture.run(
        &format!("m2t train -f demo --data monday {BRIEF} {NARROW} --distill rows.safetensors -o first"),
        0,
    );

    // People keep a checkpoint, or the folder of checkpoints, without the records of the run.
    fixture.run("cp -r first/checkpoints/step-000000003 loose", 0);
    fixture.run("mkdir bare", 0);
    fixture.run("cp -r first/checkpoints bare", 0);
    let reused = "was that of another image";
    let line =
        format!("m2t train tuesday {BRIEF} --init first#continue --distill rows.safetensors -o second");
    fixture.expect(&line, 0, reused);

    fixture.fake_trainers();
    fixture.assert_answers(&format!(
        "0 | m2t recipe copy --init first#continue | !{reused}
         2 | m2t recipe tuesday --init first#continue | {reused}
         2 | m2t-coordinator -f automatic --data tuesday --init first#continue --listen 127.0.0.1:0 | {reused}
         0 | m2t recipe second | integer_range = [0.0, 4095.0]
         2 | m2t recipe tuesday --init loose#continue | unknown without its output folder
         2 | m2t recipe tuesday --init bare#continue | does not record its images
         0 | rm -r monday |
         2 | m2t recipe tuesday --init first#continue | have moved or changed"
    ));
}
