//! Committed steps as lines of `metrics.jsonl`.

use m2t_common::Step;
use m2t_coordinator_core::{CommittedStep, RegroupTiming};
use m2t_run_files::{MetricsLine, RegroupPhases, chain};
use serde::Deserialize;

pub(crate) fn line(step: &CommittedStep) -> MetricsLine {
    MetricsLine {
        step: step.report.step.0,
        epoch: step.epoch,
        loss: Some(step.report.loss),
        loss_by_rank: step.report.loss_by_rank.iter().copied().map(Some).collect(),
        learning_rate: Some(step.rates.learning_rate),
        parameter_momentum: Some(step.rates.parameter_momentum),
        statistics_momentum: Some(step.rates.statistics_momentum),
        gradient_norm: Some(step.report.gradient_norm),
        loss_scale: step.report.scaling.map(|scaling| scaling.scale),
        repeats: step.report.scaling.map(|scaling| scaling.n_repeats),
        images_per_second: Some(step.images_per_second),
        data_wait: Some(step.data_wait),
        bottleneck: step.bottleneck,
        generation: step.generation.0,
        recovery: step.regroup.map(phases),
        measures: step.report.measures.clone(),
        initial_measures: step.report.initial_measures.clone(),
        chain: Some(chain::START.to_owned()),
    }
}

fn phases(timing: RegroupTiming) -> RegroupPhases {
    RegroupPhases {
        noticed: timing.noticed.as_secs_f64(),
        aborted: timing.aborted.as_secs_f64(),
        placed: timing.placed.as_secs_f64(),
        met: timing.met.as_secs_f64(),
        state: timing.state.as_secs_f64(),
        first_step: timing.first_step.as_secs_f64(),
    }
}

/// Returns the step of a line of metrics, evaluations or samples, or `None` if the line is not valid.
pub(crate) fn step_of(line: &str) -> Option<Step> {
    #[derive(Deserialize)]
    struct Key {
        step: Step,
    }
    serde_json::from_str::<Key>(line).ok().map(|key| key.step)
}
