//! New runs get the right views for student and teacher, and a run that has begun keeps its own.

use std::fs;

use m2t_common::recipe::TeacherView;
use m2t_common::recipe::random::RandomStream;

use super::{TRAIN, losses, n_cached, train_with_a_killed_machine, with_teacher};
use crate::fixture::{CommandFixture, listening_on};
use crate::spools::newest;

/// Replaces the training images by 48 rows and columns of one to four squares in unrelated colours, which are 120 squares.
fn write_strips(fixture: &CommandFixture) {
    const SIDE: usize = 24;
    fs::remove_dir_all(fixture.path("set")).unwrap();
    fs::create_dir_all(fixture.path("set/train")).unwrap();

    let mut random = RandomStream::new("strips", &[]);
    for number in 0..48 {
        let colours = Vec::from_iter((0..=number % 4).map(|_| random.bits().to_le_bytes()));
        let length = SIDE * colours.len();
        let [width, height] = if number < 24 {
            [length, SIDE]
        } else {
            [SIDE, length]
        };

        let mut bytes = format!("P6 {width} {height} 255\n").into_bytes();
        for pixel in 0..width * height {
            bytes.extend(&colours[pixel % width / SIDE + pixel / width / SIDE][..3]);
        }
        fs::write(fixture.path(&format!("set/train/{number}.ppm")), bytes).unwrap();
    }
}

#[test]
fn a_target_describes_the_tile_that_its_view_shows_on_any_devices_and_with_any_cache() {
    let fixture = with_teacher();
    write_strips(&fixture);
    let keys = "--distill vit --set steps=40 --set world=4 --set batch=32 --set optimizer=adamw --set lr256=0.1 \
                --set augment.windows=random --set augment_on=device --set images.reduce_to=12 \
                --set augment.jitter_p=0 --set augment.grayscale_p=0 --set augment.solarize_p=[0,0]";

    fixture.run(&format!("M2T_CACHE= {TRAIN} {keys} --output calm"), 0);
    assert_eq!(n_cached(&fixture, "calm"), 120);
    // Chance is 2.
    let loss = losses(&fixture, "calm")[30..].iter().sum::<f64>() / 10.0;
    assert!(loss < 0.8, "{loss}");

    train_with_a_killed_machine(&fixture, keys, || ());
    assert_eq!(
        newest(&fixture, "run").state_digest,
        newest(&fixture, "calm").state_digest
    );
}

#[test]
fn a_teacher_sees_what_its_processor_keeps_unless_the_run_began_with_the_centre() {
    let fixture = with_teacher();
    let view = |run: &str, keys: &str| {
        // Only a command without a recipe takes the keys that its run began with.
        let train = TRAIN.replace(
            "-f small.toml",
            if keys.contains("--extend") {
                ""
            } else {
                "-f small.toml"
            },
        );
        fixture.run(&format!("{train} --distill vit --output {run} {keys}"), 0);
        let manifest = newest(&fixture, run);
        let distill = manifest.recipe.training.distill.unwrap();
        ((distill.view, distill.crop), manifest.state_digest)
    };
    let (new, digest) = view("new", "--set steps=2");
    assert_eq!(new, (TeacherView::Squeezed, 1.0));
    // This is the recipe of a run from before these keys.
    view(
        "old",
        "--set steps=1 --set distill.view=centre --set distill.crop=0.875",
    );
    let (old, other_digest) = view("old", "--set steps=2 --extend");
    assert_eq!(old, (TeacherView::Centre, 0.875));
    assert_ne!(digest, other_digest);
}

#[test]
fn a_coordinator_without_an_experiment_does_not_blur_unless_the_run_began_so() {
    let fixture = with_teacher();
    fixture.run(&format!("{TRAIN} --set steps=1 --output start"), 0);
    let blur = |run: &str, keys: &str| {
        let mut coordinator = fixture.start(&format!(
            "m2t-coordinator --world 2 --data set --listen 127.0.0.1:0 --init start --distill vit --set steps=200 --output {run} {keys}"
        ));
        listening_on(&coordinator);
        fixture.run(&format!("m2t stop {run}"), 0);
        coordinator.wait();
        fixture.json(&format!("{run}/recipe.json"))[0]["augment"]["blur_p"][0].clone()
    };
    assert_eq!(blur("new", ""), 0.0);
    assert_eq!(blur("old", "--set augment.blur_p=[1.0,0.1]"), 1.0);
    assert_eq!(blur("old", ""), 1.0);
}
