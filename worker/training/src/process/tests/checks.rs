//! When a group checks itself, and machines that differ without a fault. None of them may be blamed, and no step may be lost.

use std::fs;
use std::path::{Path, PathBuf};

use m2t_common::protocol::report::DeviceEvent;
use m2t_common::protocol::verification::InputCause;
use m2t_common::recipe::CpuKernels;
use m2t_common::{Placement, Rank, Slice, Step};

use super::experiment::{Experiment, N_SAMPLES, N_STEPS, pictures};
use super::run::{End, Run, id};

const ALL: [&str; 3] = ["a", "b", "c"];

#[test]
fn the_last_step_of_each_group_is_verified() {
    let mut run = Run::of(&Experiment::of("steps=9 run.verify_every=5"));
    run.train(&["a", "b"], End::Regroup(2));
    run.train(&["a", "b"], End::Stop(4));
    run.train(&["a", "b"], End::Open);

    let verified = run
        .reports()
        .into_iter()
        .filter_map(|report| Some((report.step.0, report.check?.is_last)));
    let expected = [(2, true), (4, true), (5, false), (9, true)];
    assert_eq!(Vec::from_iter(verified.step_by(2)), expected);
}

/// A mismatch with the new machine must not undo them.
#[test]
fn steps_that_were_trained_alone_are_saved_when_a_machine_joins() {
    let mut run = Run::of(&Experiment::of("run.verify_every=100"));
    run.train(&["b"], End::Regroup(1));
    run.finish(&["a", "b"]);

    let saved = run.heard(|event| match event {
        DeviceEvent::Checkpointed(report) => Some((report.step, report.is_fallback)),
        _ => None,
    });
    assert_eq!(saved[0], (Step(1), true));
}

#[test]
fn local_statistics_survive_checks_a_resume_and_other_placements() {
    let experiment = Experiment::of("teacher_statistics=local run.verify_every=1");
    let mut run = Run::of(&experiment);
    run.train(&ALL, End::Stop(1));

    assert_eq!(run.finish(&["a", "b"]), experiment.calm());
    run.assert_verified();
}

#[test]
fn float_sums_pass_their_checks() {
    let mut run = Run::of(&Experiment::of("reduction=float run.verify_every=1"));
    run.finish(&ALL);
    run.assert_verified();
}

#[test]
fn a_spare_device_trains_and_checks_a_slice_without_a_rank() {
    let experiment = Experiment::of("world=1 run.elastic=true run.verify_every=1");
    let shared = Placement::of_slices([(id("a"), vec![9]), (id("b"), vec![7])], 16);
    let [mut run, mut alone] = [(); 2].map(|()| Run::of(&experiment));

    run.train_in(&shared, End::Regroup(1));
    alone.train_in(
        &Placement::of_slices([(id("a"), vec![9, 7])], 16),
        End::Regroup(1),
    );
    run.assert_verified();
    assert_eq!(run.state("b").digest(), alone.state("a").digest());
}

/// A faulty device may have computed some of those in the caches.
#[test]
fn after_a_mismatch_a_teacher_computes_all_features_again() {
    let mut run = Run::of(&Experiment::distillation());
    let n_passes = |run: &Run| {
        let is_whole = |event: &DeviceEvent| matches!(event, DeviceEvent::Teaching(pass) if [pass.done, pass.of] == [0, N_SAMPLES]);
        run.heard(|event| is_whole(event).then_some(())).len()
    };

    run.train(&["a"], End::Regroup(1));
    let n_before = n_passes(&run);
    run.train(&["a"], End::Regroup(2));
    assert_eq!(n_passes(&run), n_before);

    run.usual.n_mismatches = 1;
    run.train(&["a"], End::Regroup(3));
    assert!(n_passes(&run) > n_before);
}

#[test]
fn other_arithmetic_is_refused_before_the_first_step_unless_the_run_may_mix() {
    for (mixed, n_steps) in [("refuse", 0), ("allow", N_STEPS)] {
        let mut run = Run::of(&Experiment::of(&format!(
            "run.verify_every=1 run.mixed_arithmetic={mixed}"
        )));
        run.device("a").config.recipe.training.cpu_kernels = CpuKernels::Libtorch;
        run.train(&ALL, End::Open);

        let differences = run.heard(|event| match event {
            DeviceEvent::ArithmeticDiffers(difference) => Some(difference.clone()),
            _ => None,
        });
        let parties = &differences[0].parties;
        assert_eq!((parties.len(), differences[0].is_refused), (2, n_steps == 0));
        assert!(parties.iter().any(|party| party.devices == [id("a")].into()));

        assert_eq!(run.state("b").step, Step(n_steps));
        for report in run.reports() {
            assert_eq!(report.check.unwrap().unchecked, [id("a")].into());
        }
    }
}

#[test]
fn a_damaged_copy_is_named_and_costs_no_step() {
    let experiment = Experiment::of("run.verify_every=1");
    let mut run = Run::of(&experiment);
    run.device("a").config.data = damaged_copy(&experiment, |sample| sample < 8);
    run.finish(&ALL);

    let differences = run.heard(|event| match event {
        DeviceEvent::InputsDiffer(difference) => Some(difference.clone()),
        _ => None,
    });
    assert!(!differences.is_empty());
    for difference in differences {
        assert_eq!(difference.cause, InputCause::OddCopy);
        assert_eq!(difference.machines, [id("a").machine].into());
        assert!(difference.input.ends_with(".jpg"), "{difference:?}");
    }
}

/// The step does not read the damaged image, but the mean of the targets has it.
#[test]
fn a_damaged_copy_does_not_move_the_targets_of_a_distillation() {
    let experiment = Experiment::distillation();
    let unread = unread_sample(&experiment);

    let [with_damage, without] = [
        damaged_copy(&experiment, |sample| sample == unread),
        experiment.data.clone(),
    ]
    .map(|data| {
        let mut run = Run::of(&experiment);
        run.device("a").config.data = data;
        run.train(&["a", "b"], End::Regroup(1));
        run.state("a").digest()
    });
    assert_eq!(with_damage, without);
}

/// The step does not read the image that is too bright on machine a, but the range of the values has it.
#[test]
fn a_damaged_copy_does_not_move_the_range_of_deep_images() {
    let mut experiment = Experiment::of("");
    experiment.data = deep_images(&experiment, None);
    let damaged = deep_images(&experiment, Some(unread_sample(&experiment)));

    let mut calm = Run::of(&experiment);
    calm.train(&["a"], End::Regroup(1));

    // The first group only agrees on the range.
    let mut run = Run::of(&experiment);
    run.device("a").config.data.clone_from(&damaged);
    run.train(&ALL, End::Regroup(1));
    run.train(&ALL, End::Stop(1));
    assert_eq!(run.reports()[0].loss_by_rank, calm.reports()[0].loss_by_rank);

    // The run keeps its range when that machine continues it alone.
    run.device("a").config.data = damaged;
    run.train(&["a"], End::Stop(2));
    let [first, second] = [1, 2].map(|step| {
        let folder = run.output().join(format!("checkpoints/step-{step:09}"));
        m2t_encoder::state::checkpoint::manifest(&folder)
            .unwrap()
            .recipe
            .measured
    });
    assert!(!first.is_empty() && first == second, "{first:?} {second:?}");
}

/// Returns a sample that the first step does not read.
fn unread_sample(experiment: &Experiment) -> u64 {
    let recipe = experiment.recipe();
    let slice = Slice::of_rank(Rank(0), recipe.training.batch_per_rank());
    recipe.plan(N_SAMPLES).unwrap().sampler.samples_of(Step(1), slice)[0].0
}

/// Returns a copy of the images in which some files end in zeros, as after an interrupted download.
fn damaged_copy(experiment: &Experiment, is_damaged: impl Fn(u64) -> bool) -> PathBuf {
    let sorted =
        |folder: &Path| itertools::sorted(fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()));

    let copy = pictures(&experiment.new_folder());
    for (sample, image) in (0..).zip(sorted(&copy).flat_map(|class| sorted(&class))) {
        if is_damaged(sample) {
            let mut bytes = fs::read(&image).unwrap();
            let kept = bytes.len() / 3;
            bytes[kept..].fill(0);
            fs::write(image, bytes).unwrap();
        }
    }
    copy
}

/// Writes images of 10 bits in 16. A `bright` one has 12 bits.
fn deep_images(experiment: &Experiment, bright: Option<u64>) -> PathBuf {
    let folder = experiment.new_folder();
    for image in 0..N_SAMPLES {
        let limit = if Some(image) == bright { 16 } else { 4 };
        let mut bytes = b"P5 16 16 65535\n".to_vec();
        bytes.extend((0..512).map(|i| (i * i / (image + 7) % limit) as u8));
        fs::write(folder.join(format!("{image:02}.pgm")), bytes).unwrap();
    }
    folder
}
