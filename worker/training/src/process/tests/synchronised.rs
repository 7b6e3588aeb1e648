//! Synchronised BatchNorm computes what one process does with the whole batch.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use itertools::Itertools;

use super::experiment::Experiment;
use super::pair::{Pair, Tap, untapped};
use super::run::{Course, Run};

/// Returns the course of three devices that check each other in every step, and host two ranks, one and one.
fn on_three(experiment: &Experiment) -> Course {
    let mut run = Run::of(&experiment.with("run.verify_every=1"));
    let course = run.finish(&["a", "b", "c"]);
    run.assert_verified();
    course
}

/// One device groups its images for the network that is not synchronised, and needs no exchange for the other.
#[test]
fn the_rows_of_the_papers_table_differ_from_each_other_but_not_between_placements() {
    let rows = [
        "student_norm=synchronised teacher_norm=synchronised",
        "student_norm=batch teacher_norm=synchronised",
        "student_norm=synchronised teacher_norm=batch",
        "student_norm=batch teacher_norm=batch",
        "student_norm=batch teacher_norm=momentum",
        "student_norm=synchronised teacher_norm=momentum",
    ];
    // With tiny groups or large steps, this network multiplies a rounding error by hundreds in each step.
    let usual = Experiment::of("dtype=float64 batch=32 lr256=0.0002");
    let courses = rows.map(|keys| {
        let experiment = usual.with(keys);
        let alone = experiment.calm();
        if experiment.is_synchronised() {
            experiment.assert_same(&on_three(&experiment), &alone);
        }
        alone
    });

    for [(keys, course), (other_keys, other)] in rows.iter().zip(&courses).array_combinations() {
        assert!(course.distance(other) > 1e-3, "{keys} and {other_keys}");
    }
}

#[test]
fn other_objectives_and_frozen_layers_give_the_result_of_one_device() {
    let usual = Experiment::of("");
    for experiment in [
        usual.with("loss=infonce_student views.small=1 views.small_pixels=8"),
        usual.with("loss=dino loss_options.n_prototypes=8 views.small=1 teacher_norm=synchronised"),
        usual.with("frozen_steps=1 frozen_share=0.3 encoder_statistics=matched run.online_probe=true"),
        Experiment::distillation(),
    ] {
        let experiment = experiment.with("student_norm=synchronised dtype=float64 lr256=0.005");
        experiment.assert_same(&on_three(&experiment), &experiment.calm());
    }
}

#[test]
fn a_step_has_one_exchange_for_each_norm_and_pass() {
    let usual = Experiment::of("world=2 teacher_norm=batch");
    let [separate, teacher, student] =
        ["", "teacher_norm=synchronised", "student_norm=synchronised"].map(|keys| {
            let n_operations = Arc::new(AtomicUsize::new(0));
            let counted = Arc::clone(&n_operations);
            let counting: Tap = Box::new(move |number| {
                counted.store(number + 1, Ordering::Relaxed);
                Ok(())
            });
            let [result, _] = Pair::of(&usual.with(keys)).step([counting, untapped()]);
            result.unwrap();
            n_operations.load(Ordering::Relaxed)
        });

    // A ResNet-18 has 20 norms, and each head one. The student passes both views forwards and backwards.
    assert_eq!([teacher - separate, student - separate], [2 * 21, 4 * 22]);
}
