//! What a trainer does between two generations takes no time that depends on the loss, and loses no state.

use std::sync::Arc;
use std::sync::mpsc::channel;

use m2t_common::protocol::machine::StateSource;
use m2t_common::protocol::manifest::{CheckpointName, Origin};
use m2t_common::recipe::EvaluationMode;
use m2t_common::{Generation, Placement, Step};

use super::experiment::Experiment;
use super::run::{End, Run, id};
use crate::link::TrainerTask;
use crate::process::run_cache::{DataSource, RunCache};

/// The trial of a loss finds that this one has no gradient. In a step, it has the gradient zero.
const FAILS_ONLY_ITS_TRIAL: &str = "m2t-loss 1 idle;prediction;target;sum %1 0 1;term all %2;end";

#[test]
fn a_loss_is_tried_before_the_run_and_in_no_regroup() {
    let experiment = Experiment::of("").with_loss(FAILS_ONLY_ITS_TRIAL);
    let refusals = Run::of(&experiment).fail(&["a"]);
    assert!(refusals[0].contains("no term has a gradient"), "{refusals:?}");

    let mut run = Run::of(&experiment);
    run.usual.origin = Some(Origin {
        run: "tried".to_owned(),
        generation: Generation(1),
        data: String::new(),
        last_step: None,
    });
    let source = DataSource {
        folder: experiment.data.clone(),
        bound: None,
        lists: run.output().to_owned(),
    };
    let cache = RunCache::of(&mut run.device("a").process.run, &experiment.recipe(), &source);
    let data = Arc::clone(&cache.data);

    // Only the first generation is told that the loss has passed, so any later trial would end its trainer.
    *data.loss_trial.lock() = Some(());
    run.train(&["a"], End::Regroup(1));
    *data.loss_trial.lock() = None;
    run.train(&["a", "b"], End::Stop(2));
    run.train(&["c"], End::Regroup(3));
    assert_eq!(run.state("c").step, Step(3));
}

#[test]
fn a_group_saves_its_state_before_trainers_end_that_cannot_continue() {
    let experiment = Experiment::of("");
    let mut run = Run::of(&experiment);
    run.train(&["a", "b"], End::Regroup(1));

    for machine in ["a", "b"] {
        let keys = &mut run.device(machine).config.recipe.run;
        keys.evaluate = EvaluationMode::Light;
        keys.evaluate_on = "../missing".into();
    }
    let refusals = run.fail(&["a", "b"]);
    assert!(
        refusals.len() == 2 && refusals.iter().all(|refusal| refusal.contains("missing")),
        "{refusals:?}"
    );

    run.usual.start_from = StateSource::Checkpoint(CheckpointName::new(Step(1)));
    assert_eq!(run.finish(&["a"]), experiment.calm());
}

#[test]
fn only_a_trainer_that_joins_late_computes_its_trial_step_before_it_is_on_standby() {
    let mut run = Run::of(&Experiment::of("run.verify_every=2"));
    for (machine, is_late) in [("a", false), ("b", true)] {
        let device = run.device(machine);
        let (task, tasks) = channel();
        task.send(device.preparation(is_late)).unwrap();
        // Any trainer computes its trial step once it has been idle for a while.
        task.send(TrainerTask::ReportAgain).unwrap();
        drop(task);
        device.process.run(&tasks).unwrap();

        let past = &device.process.run.as_ref().unwrap().past;
        assert_eq!(past.arithmetic.is_known(), is_late);
    }
}

#[test]
fn the_loss_sees_the_whole_batch_if_an_operator_lets_the_only_rank_be_cut() {
    let losses = ["run.elastic=true", "run.elastic=false"].map(|key| {
        let mut run = Run::of(&Experiment::of(&format!("world=1 loss=infonce_student {key}")));
        let halves = [(id("a"), vec![8]), (id("b"), vec![8])];
        run.train_in(&Placement::of_slices(halves, 16), End::Regroup(1));
        run.reports()[0].loss
    });
    assert_eq!(losses[0], losses[1]);
}
