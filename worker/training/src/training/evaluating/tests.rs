//! Evaluations by several devices, each a thread of this process, on generated pictures.

#[path = "../../../../encoder/src/evaluation/fixtures.rs"]
mod fixtures;
mod segmentation;

use std::sync::{Arc, Barrier, Mutex};

use m2t_common::protocol::machine::StopRequest;
use m2t_common::quality::evaluation::{EvaluationLine, Method, Protocol};
use m2t_common::recipe::EncoderKind;
use m2t_common::recipe::sampler::Sample;
use m2t_common::{Rank, Recipe};
use m2t_data::Cache;
use m2t_encoder::embedding::{CHUNK, Encoder, NoObserver, Pass, PassError, PassObserver};
use m2t_encoder::evaluation::classes::{self, ClassEvaluator};
use m2t_encoder::hardware::Hardware;
use m2t_encoder::state::State;
use m2t_torch::TorchError;
use m2t_torch::collective::{Collective, Handle, Operation, Proof, ReduceOp, SingleDevice};
use tch::{Device, Tensor};

use self::fixtures::{new_evaluator, open, pictures, recipe};
use crate::training::evaluating::StateEvaluation;
use crate::training::objective::pretraining;

type EvaluationOutcome = Result<Vec<EvaluationLine>, PassError>;

struct Together {
    place: (usize, usize),
    table: Arc<Table>,
}

struct Table {
    given: Mutex<Vec<Tensor>>,
    gathered: Barrier,
}

impl Together {
    fn group(size: usize) -> Vec<Self> {
        let table = Arc::new(Table {
            given: Mutex::new(Vec::new()),
            gathered: Barrier::new(size),
        });
        let place = |index| Self {
            place: (index, size),
            table: Arc::clone(&table),
        };
        (0..size).map(place).collect()
    }
}

impl Collective for Together {
    fn size(&self) -> usize {
        self.place.1
    }

    fn index(&self) -> usize {
        self.place.0
    }

    fn tensor_device(&self) -> Option<Device> {
        None
    }

    fn all_reduce_blocking(&self, tensor: &mut Tensor, op: ReduceOp) -> Result<(), TorchError> {
        self.table.given.lock().unwrap().push(tensor.copy());
        self.table.gathered.wait();
        let all = Tensor::stack(&self.table.given.lock().unwrap(), 0);
        let combined = match op {
            ReduceOp::Sum => all.sum_dim_intlist([0].as_slice(), false, all.kind()),
            ReduceOp::Max => all.amax([0].as_slice(), false),
        };
        tensor.copy_(&combined);
        if self.table.gathered.wait().is_leader() {
            self.table.given.lock().unwrap().clear();
        }
        self.table.gathered.wait();
        Ok(())
    }

    fn start(&self, _: Operation, _: &Tensor) -> Result<Handle, TorchError> {
        unreachable!("evaluations use all_reduce_blocking")
    }

    fn prove(&self) -> Result<Proof, TorchError> {
        Ok(Proof::needless())
    }

    fn barrier(&self) -> Result<Handle, TorchError> {
        unreachable!("evaluations use all_reduce_blocking")
    }

    fn check_health(&self) -> Result<(), TorchError> {
        Ok(())
    }

    fn abort(&self) {}
}

fn by_devices(
    n: usize,
    look: impl Fn(usize, &dyn Collective) -> EvaluationOutcome + Sync,
) -> Vec<EvaluationOutcome> {
    std::thread::scope(|scope| {
        let devices: Vec<_> = Together::group(n)
            .into_iter()
            .enumerate()
            .map(|(i, group)| {
                let look = &look;
                scope.spawn(move || {
                    m2t_torch::set_threads(1);
                    look(i, &group)
                })
            })
            .collect();
        devices.into_iter().map(|device| device.join().unwrap()).collect()
    })
}

fn of_state(
    evaluator: &ClassEvaluator,
    recipe: &Recipe,
    group: &dyn Collective,
    observer: &dyn PassObserver,
) -> EvaluationOutcome {
    let state = State::initial(
        recipe,
        &m2t_encoder::state::spec(recipe),
        &[Rank(0)],
        Hardware::of_tests().device(),
    );
    let objective = pretraining(recipe, &m2t_encoder::state::spec(recipe));
    let evaluation = StateEvaluation {
        recipe,
        objective: &*objective,
        teacher: None,
        state: &state,
        train: evaluator.memory.index(),
    };
    evaluation.run(&Ok(evaluator.clone().into()), Pass { group, observer })
}

/// Returns the figures without their durations.
fn figures(outcome: &EvaluationOutcome) -> Vec<(EncoderKind, Method, [u64; 3])> {
    let Ok(figures) = outcome else {
        panic!("no figures: {outcome:?}");
    };
    let counts = |figure: &EvaluationLine| [figure.n_images, figure.n_correct, figure.n_correct5];
    figures
        .iter()
        .map(|figure| (figure.encoder, figure.method, counts(figure)))
        .collect()
}

#[test]
fn every_image_counts_once_and_the_number_of_devices_does_not_show() {
    let dir = tempfile::tempdir().unwrap();
    pictures(dir.path());
    let recipe = recipe("");
    let evaluator = new_evaluator(dir.path(), &recipe);
    m2t_torch::set_threads(1);
    let alone = figures(&of_state(
        &evaluator,
        &recipe,
        &SingleDevice::default(),
        &NoObserver,
    ));
    assert_eq!(
        alone.len(),
        6,
        "neighbours and probe of teacher, student and calibrated weights: {alone:?}"
    );
    for (side, method, [n, _, n_correct5]) in &alone {
        assert_eq!(
            (*n, *n_correct5),
            (81, 81),
            "there are three classes: {side} {method}"
        );
    }
    for n_devices in [2, 3, 7] {
        let together = by_devices(n_devices, |_, group| {
            of_state(&evaluator, &recipe, group, &NoObserver)
        });
        for of_device in &together {
            assert_eq!(figures(of_device), alone, "{n_devices} devices");
        }
    }
}

#[test]
fn baselines_outcomes_and_copies_do_not_depend_on_the_number_of_devices() {
    let dir = tempfile::tempdir().unwrap();
    pictures(dir.path());
    let copied = open(dir.path(), "train").entry(Sample(0)).path();
    let copy = dir.path().join("val").join(copied.with_file_name("copy.jpg"));
    std::fs::copy(dir.path().join("train").join(copied), copy).unwrap();
    let mut recipe = recipe("");
    recipe.run.weights_pixels = 24;
    recipe.run.evaluate_student = false;
    // Only the first of the three devices already knows the duplicates.
    let evaluators = [(); 3].map(|()| new_evaluator(dir.path(), &recipe));
    let of_devices = |n| {
        let mut all = by_devices(n, |i, group| {
            of_state(&evaluators[i], &recipe, group, &NoObserver)
        });
        let timeless = |figure| EvaluationLine {
            seconds: 0.0,
            ..figure
        };
        Vec::from_iter(all.pop().unwrap().unwrap().into_iter().map(timeless))
    };
    let alone = of_devices(1);
    let kinds = Vec::from_iter(
        alone
            .iter()
            .step_by(2)
            .map(|figure| (figure.encoder, figure.pixels)),
    );
    assert_eq!(
        kinds,
        [
            (EncoderKind::Teacher, Some(16)),
            (EncoderKind::Calibrated, Some(16)),
            (EncoderKind::Untouched, Some(24))
        ]
    );
    assert!(
        alone
            .iter()
            .all(|figure| (figure.n_images, figure.context.unwrap().n_left_out) == (81, 1)),
        "{alone:?}"
    );
    assert_ne!(alone[0].outcomes, alone[2].outcomes);
    assert_ne!(alone[0].outcomes, alone[4].outcomes);
    assert_eq!(of_devices(3), alone);
}

#[test]
fn a_light_sample_of_all_images_is_the_same_measurement_as_a_full_evaluation() {
    let dir = tempfile::tempdir().unwrap();
    pictures(dir.path());
    // A duplicate among the held-out images is part of the hash.
    let val = open(dir.path(), "val");
    std::fs::copy(
        val.locate(Sample(5)),
        val.locate(Sample(5)).with_file_name("copy.jpg"),
    )
    .unwrap();

    let mut recipe = recipe("");
    recipe.run.evaluate_student = false;
    let [full, light, part] = [None, Some([500; 2]), Some([149, 500])].map(|limits| {
        let protocol = Protocol {
            limits,
            ..Protocol::of_run(&recipe.run)
        };
        let evaluator =
            ClassEvaluator::new(protocol, &open(dir.path(), "train"), &open(dir.path(), "val")).unwrap();
        of_state(&evaluator, &recipe, &SingleDevice::default(), &NoObserver)
            .unwrap()
            .remove(0)
    });
    assert_eq!(light.outcomes, full.outcomes);
    assert!(
        part.hashes()
            .all(|hash| !full.hashes().any(|other| other == hash))
    );

    // Earlier releases stored only the hash of the order in which they read the images.
    let mut stored = light.clone();
    let outcomes = stored.outcomes.as_mut().unwrap();
    outcomes.images = outcomes.shuffled_images.take().unwrap();
    assert_ne!(stored.hashes().next(), light.hashes().next());
    assert!(stored.is_comparable(&light) && full.is_comparable(&stored));
}

#[test]
fn student_and_teacher_share_a_pass_only_while_they_are_equal() {
    let recipe = recipe("");
    let state = State::initial(
        &recipe,
        &m2t_encoder::state::spec(&recipe),
        &[Rank(0)],
        Device::Cpu,
    );
    let encoder = |side| Encoder::of_state(&recipe, &state, side, state.statistics.for_rank(Rank(0)));
    assert!(encoder(EncoderKind::Teacher).is_same(&encoder(EncoderKind::Student)));
    let _ = state.student.views[0].detach().fill_(0.5);
    assert!(!encoder(EncoderKind::Teacher).is_same(&encoder(EncoderKind::Student)));
}

#[test]
fn what_one_device_cannot_read_fails_it_for_all_in_a_sentence() {
    let dir = tempfile::tempdir().unwrap();
    pictures(dir.path());
    let recipe = recipe("");
    let evaluator = new_evaluator(dir.path(), &recipe);
    let index = open(dir.path(), "val");
    let last = index.locate(m2t_common::recipe::sampler::Sample(80));
    std::fs::remove_file(&last).unwrap();
    let together = by_devices(2, |_, group| of_state(&evaluator, &recipe, group, &NoObserver));
    let reasons: Vec<String> = together
        .iter()
        .map(|outcome| match outcome {
            Err(PassError::Failed(refusal)) => format!("{refusal:#}"),
            other => panic!("the evaluation did not fail: {other:?}"),
        })
        .collect();
    let name = last.file_name().unwrap().to_string_lossy();
    // Chunks 0 to 2 have known classes. The last chunk, 4, belongs to the first device.
    assert!(reasons[0].contains(&*name), "{reasons:?}");
    assert!(reasons[1].contains("device 0 of the group"), "{reasons:?}");
}

#[test]
fn images_that_cannot_be_decoded_are_left_out_on_any_number_of_devices() {
    let dir = tempfile::tempdir().unwrap();
    pictures(dir.path());
    let recipe = recipe("");
    let evaluator = new_evaluator(dir.path(), &recipe);
    for (part, image) in [("train", 70), ("val", 2), ("val", 80)] {
        let path = open(dir.path(), part).locate(m2t_common::recipe::sampler::Sample(image));
        let size = std::fs::metadata(&path).unwrap().len();
        std::fs::write(&path, vec![0; size as usize]).unwrap();
    }
    let of_devices = |n| by_devices(n, |_, group| of_state(&evaluator, &recipe, group, &NoObserver));
    let alone = figures(&of_devices(1)[0]);
    assert!(
        alone
            .iter()
            .all(|(_, _, [n, _, n_correct5])| (*n, *n_correct5) == (79, 79)),
        "{alone:?}"
    );
    assert_eq!(figures(&of_devices(3)[1]), alone);
}

#[test]
fn all_leave_it_when_one_is_told_to_stop() {
    struct RecordedEvents(StopRequest);
    impl PassObserver for RecordedEvents {
        fn progress(&self, _: u64, _: u64) {}
        fn stop_request(&self) -> StopRequest {
            self.0
        }
    }
    let dir = tempfile::tempdir().unwrap();
    pictures(dir.path());
    let recipe = recipe("");
    let evaluator = new_evaluator(dir.path(), &recipe);
    for wish in [StopRequest::Stop, StopRequest::Quiesce] {
        let events = [RecordedEvents(StopRequest::Continue), RecordedEvents(wish)];
        let together = by_devices(2, |i, group| of_state(&evaluator, &recipe, group, &events[i]));
        for outcome in together {
            assert!(
                matches!(outcome, Err(PassError::Interrupted(boundary)) if boundary == wish),
                "{outcome:?}"
            );
        }
    }
}

#[test]
fn machines_with_other_held_out_images_are_told_so() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    for dir in &dirs {
        pictures(dir.path());
    }
    let recipe = recipe("");
    std::fs::remove_file(open(dirs[1].path(), "val").locate(m2t_common::recipe::sampler::Sample(3))).unwrap();
    let evaluators = dirs.each_ref().map(|dir| new_evaluator(dir.path(), &recipe));
    let together = by_devices(2, |i, group| {
        of_state(&evaluators[i], &recipe, group, &NoObserver)
    });
    for outcome in &together {
        assert!(
            matches!(outcome, Err(PassError::Failed(refusal)) if refusal.to_string().contains("differ")),
            "{outcome:?}"
        );
    }
}

#[test]
fn two_folders_of_other_classes_are_no_exam() {
    let dir = tempfile::tempdir().unwrap();
    pictures(dir.path());
    let class = std::fs::read_dir(dir.path().join("val"))
        .unwrap()
        .next()
        .unwrap()
        .unwrap();
    std::fs::rename(class.path(), dir.path().join("val/zzz")).unwrap();
    let refused = ClassEvaluator::new(
        Protocol::of_run(&recipe("").run),
        &open(dir.path(), "train"),
        &open(dir.path(), "val"),
    )
    .unwrap_err();
    assert!(
        refused
            .to_string()
            .contains("an evaluation needs the same classes"),
        "{refused}"
    );
}
