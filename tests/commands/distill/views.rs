//! New runs get the right views for student and teacher, and a run that has begun keeps its own.

use m2t_common::recipe::TeacherView;

use super::{TRAIN, with_teacher};
use crate::fixture::listening_on;
use crate::spools::newest;

#[test]
fn a_teacher_sees_what_its_processor_keeps_unless_the_run_began_with_the_centre() {
    let fixture = with_teacher();
    let view = |run: &str, keys: &str| {
        fixture.run(&format!("{TRAIN} --distill vit --output {run} {keys}"), 0);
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
            "m2t-coordinator --world 2 --data set --listen 127.0.0.1:0 --init start --distill vit --output {run} {keys}"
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
