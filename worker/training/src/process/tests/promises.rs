//! The columns of the table. Each promise holds for any experiment.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use m2t_common::protocol::report::DeviceEvent;
use m2t_common::{Placement, Step};
use m2t_encoder::hardware::Hardware;
use m2t_torch::TorchError;

use super::experiment::{Experiment, MOST_OPERATIONS};
use super::pair::{Pair, Tap, untapped};
use super::run::{End, Run, id};
use crate::training::reduction::StepError;

/// How long a slow device comes after its peer.
const DELAY: Duration = Duration::from_millis(300);

/// A step whose group breaks in any operation changes no bit, neither at once nor in its repetition.
pub(super) fn aborted_step(experiment: &Experiment) {
    let mut calm = Pair::of(experiment);
    let before = calm.digests();
    for result in calm.step([untapped(), untapped()]) {
        result.unwrap();
    }
    assert_ne!(calm.digests(), before);

    let mut troubled = Pair::of(experiment);
    for broken in experiment.operations() {
        let breaking: Tap = Box::new(move |number| match number == broken {
            true => Err(TorchError::Aborted),
            false => Ok(()),
        });

        match troubled.step([untapped(), breaking]) {
            [Ok(_), Ok(_)] if broken > 0 => break,
            [Err(StepError::Collective(_)), Err(StepError::Collective(_))] => {}
            other => panic!("after a break in operation {broken}: {other:?}"),
        }
        assert_eq!(troubled.digests(), before, "after a break in operation {broken}");
    }
    assert_eq!(troubled.digests(), calm.digests());
}

/// The survivors of a machine keep their state, and continue from it to the result of an undisturbed run.
pub(super) fn lost_machine(experiment: &Experiment) {
    let mut run = Run::of(experiment);
    run.train(&["a", "b", "c"], End::LossOf("a", 1));

    let of_broken_groups = run.heard(|event| match event {
        DeviceEvent::Quiesced { step, broken } => broken.as_ref().map(|_| *step),
        _ => None,
    });
    assert_eq!(of_broken_groups, [Step(1); 2]);
    experiment.assert_same(&run.finish(&["b", "c"]), &experiment.calm());
}

/// A new machine, and one that is behind, get the whole state from a peer. No placement changes a bit.
pub(super) fn joining_machine(experiment: &Experiment) {
    let mut run = Run::of(experiment);
    run.train(&["b", "c"], End::Regroup(1));
    run.train(&["b"], End::Regroup(3));

    experiment.assert_same(&run.finish(&["a", "b", "c", "d"]), &experiment.calm());
}

/// An elastic run loses no step when a machine leaves or joins. Its devices can check each other, and its result depends only on
/// the slices.
pub(super) fn elastic_slices(experiment: &Experiment) {
    let experiment = &experiment.with("run.elastic=true run.verify_every=1");
    let mut run = Run::of(experiment);
    run.train(&["a", "b", "c", "d"], End::Regroup(1));
    let uneven = run.train(&["a", "b", "c"], End::Regroup(3));
    let course = run.finish(&["a", "b", "c", "d"]);

    run.assert_verified();
    assert_eq!(uneven.is_elastic(), !experiment.keeps_whole_ranks);

    let batch_per_rank = experiment.recipe().training.batch_per_rank();
    let slices = uneven.slices(batch_per_rank).concat();
    let sizes = Vec::from_iter(slices.iter().map(|slice| (slice.end - slice.start) as u32));

    let mut alone = Run::of(experiment);
    alone.train(&["a"], End::Regroup(1));
    alone.train_in(
        &Placement::of_slices([(id("a"), sizes)], batch_per_rank),
        End::Regroup(3),
    );
    experiment.assert_same(&alone.finish(&["a"]), &course);
}

/// A device reports its wait for a slow one as a wait for peers, in whichever operation of the step that is.
///
/// The delay begins once the healthy device has reached the operation, so a busy machine can only lengthen the wait.
pub(super) fn slow_device(experiment: &Experiment) {
    let mut pair = Pair::of(&experiment.with(&format!("steps={}", 2 * MOST_OPERATIONS)));
    let mut waits = Vec::new();

    for late in experiment.operations() {
        let arrival = Arc::new(OnceLock::new());
        let [healthy, _] = pair.step(late_in(late, &arrival)).map(Result::unwrap);
        if arrival.get().is_none() {
            break;
        }
        waits.push(healthy.timing.peer_wait.unwrap());
    }

    assert!(
        !waits.is_empty() && waits.iter().all(|wait| *wait >= DELAY / 2),
        "a peer was {DELAY:?} late in one operation after another, and the device reported these waits: {waits:?}"
    );
}

/// Lets the second device start one operation long after the `arrival` of the first.
fn late_in(late: usize, arrival: &Arc<OnceLock<()>>) -> [Tap; 2] {
    let [announced, awaited] = [arrival; 2].map(Arc::clone);
    let healthy = move |number| {
        if number == late {
            announced.set(()).unwrap();
        }
        Ok(())
    };
    let slow = move |number| {
        if number == late {
            awaited.wait();
            std::thread::sleep(DELAY);
        }
        Ok(())
    };
    [Box::new(healthy), Box::new(slow)]
}

/// Healthy devices pass their checks, which change no bit. A device with a corrupt state is named before its step is committed.
pub(super) fn verified_step(experiment: &Experiment) {
    let machines = ["a", "b", "c"];
    let mut run = Run::of(&experiment.with("run.verify_every=1"));
    run.train(&machines, End::Regroup(2));

    let state = run.state("a");
    let _ = state
        .loss_buffers
        .as_ref()
        .unwrap_or(&state.student.flat)
        .detach()
        .g_mul_scalar_(1.05);
    run.train(&machines, End::Open);

    let culprits = run.heard(|event| match event {
        DeviceEvent::Mismatch(mismatch) => Some((mismatch.step, Vec::from_iter(mismatch.culprits.clone()))),
        _ => None,
    });
    assert!(!culprits.is_empty(), "the corrupt state went unnoticed");
    assert_eq!(culprits, vec![(Step(3), vec![id("a")]); culprits.len()]);
    assert_eq!(machines.map(|machine| run.state(machine).step), [Step(2); 3]);

    run.desynced.insert(id("a"));
    run.usual.n_mismatches = 1;
    experiment.assert_same(&run.finish(&machines), &experiment.calm());
    run.assert_verified();
}

/// New trainers continue from a checkpoint, within an epoch or at its end, to the result of an undisturbed run.
pub(super) fn resume(experiment: &Experiment) {
    let mut run = Run::of(experiment);
    run.train(&["a", "b"], End::Stop(1));
    run.train(&["a"], End::Stop(2));

    experiment.assert_same(&run.finish(&["a", "b"]), &experiment.calm());
}

/// A GPU computes what a CPU does, also in PyTorch's strict mode. It must be open before an experiment first uses libtorch.
pub(super) fn on_a_gpu(gpu: &Hardware, experiment: &Experiment) {
    let experiment =
        experiment.with("dtype=float64 reduction=exact run.deterministic=true run.fused_norms=false");
    assert!(gpu.device().is_cuda());

    let [found, expected] = [gpu, &Hardware::Cpu].map(|hardware| {
        let mut run = Run::of(&experiment);
        run.device("a").process.hardware = hardware.clone();
        run.train(&["a"], End::Regroup(2));
        Vec::from_iter(
            run.reports()
                .iter()
                .flat_map(|report| [report.loss, report.gradient_norm]),
        )
    });

    let is_close = |(found, expected): (&f64, &f64)| (found / expected - 1.0).abs() < 1e-6;
    assert!(
        found.len() == 4 && found.iter().zip(&expected).all(is_close),
        "{found:?} for {expected:?}"
    );
}
