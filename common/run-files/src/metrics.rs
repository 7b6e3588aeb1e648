//! `metrics.jsonl`: one line per committed step.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use m2t_common::Step;
use m2t_common::protocol::report::LoaderStage;
use m2t_common::quality::Measures;
use serde::{Deserialize, Serialize};

use super::events::EventSummary;
use super::jsonl::JsonlReader;
use super::{LineStats, Warnings};

pub const METRICS: &str = "metrics.jsonl";

/// A committed step. Every device has the same loss, gradient norm and rates.
///
/// Floats are written so that they read back to the same bits. A number that is not finite becomes null.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct MetricsLine {
    /// Number of the committed step, from 1.
    pub step: u64,
    /// Epoch of the step, from 0.
    #[serde(default)]
    pub epoch: u64,
    /// Mean loss over all images of the step.
    pub loss: Option<f64>,
    /// Mean loss of each rank, in order of the ranks; empty if all devices that report it were lost.
    #[serde(default)]
    pub loss_by_rank: Vec<Option<f64>>,
    /// Learning rate lr(i), with i = step − 1.
    pub learning_rate: Option<f64>,
    /// Momentum m(i) of the teacher's parameters.
    pub parameter_momentum: Option<f64>,
    /// Momentum α(i) of the teacher's running statistics.
    pub statistics_momentum: Option<f64>,
    /// L2 norm of the averaged gradient.
    pub gradient_norm: Option<f64>,
    /// In float16: the factor on the loss. The figures above are without it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub loss_scale: Option<f64>,
    /// In float16: how often the gradient overflowed, so that the step was computed again with half the factor.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub repeats: Option<u32>,
    /// Images per second over all ranks, at the speed of the slowest device.
    pub images_per_second: Option<f64>,
    /// Largest share of the step that a device waited for data, 0 to 1.
    pub data_wait: Option<f64>,
    /// Stage in which that device's loader spent most of its time; absent if the wait is negligible.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bottleneck: Option<LoaderStage>,
    /// Generation that committed the step.
    #[serde(default)]
    pub generation: u64,
    /// Durations of the regroup that ended with this step, the first of its generation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recovery: Option<RegroupPhases>,
    /// Named numbers about the state after the step: `feature_spread` and `effective_rank` after a measured epoch and after
    /// the last step. Names that begin with `loss_` are parts of the step's loss: its terms, or its kinds of views.
    #[serde(default, skip_serializing_if = "Measures::is_empty")]
    pub measures: Measures,
    /// The same about the state before the first step, in the line of that step.
    #[serde(default, skip_serializing_if = "Measures::is_empty")]
    pub initial_measures: Measures,
    /// Head of the hash chain over all lines up to this one. Always the last field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub chain: Option<String>,
}

/// Phases of a regroup, in seconds. Each begins where the one before ends.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RegroupPhases {
    /// From the last committed step to the end of the generation, when the failure was noticed.
    pub noticed: f64,
    /// Until all survivors had left the group.
    pub aborted: f64,
    /// Until the next generation had a placement.
    pub placed: f64,
    /// Until the rendezvous of that generation was known.
    pub met: f64,
    /// Until all its devices had the state and could begin a step.
    pub state: f64,
    /// Until its first step was committed.
    pub first_step: f64,
}

impl MetricsLine {
    pub fn parse(line: &str) -> serde_json::Result<Self> {
        serde_json::from_str(line)
    }

    /// Calls `take` with each step of the run in `folder`, in order. Unusable lines are skipped and reported
    /// in `warnings`.
    pub fn each(folder: &Path, warnings: &mut Warnings, mut take: impl FnMut(&Self)) -> io::Result<()> {
        let Some(mut lines) = JsonlReader::<Self>::open(&folder.join(METRICS))? else {
            warnings.add(format!("{METRICS} is missing: the run has not done a step yet."));
            return Ok(());
        };

        let mut order = StepOrder::default();
        while let Some(line) = lines.read()? {
            if order.follows(line.step, &mut lines.stats) {
                take(&line);
            }
        }

        if order.last == 0 {
            warnings.add(format!("{METRICS} contains no step yet."));
        }
        warnings.add_line_stats(METRICS, &lines.stats);
        Ok(())
    }

    /// Duration of the regroup before this step, in seconds.
    pub fn regroup_seconds(&self) -> Option<f64> {
        let took = self.recovery.as_ref()?;
        Some(took.noticed + took.aborted + took.placed + took.met + took.state + took.first_step)
    }

    /// Duration of the step in seconds. `batch` counts the images of all ranks.
    pub fn seconds(&self, batch: u64) -> Option<f64> {
        let speed = self.images_per_second?;
        (speed > 0.0).then(|| batch as f64 / speed)
    }
}

/// Checks that steps only increase.
#[derive(Clone, Copy, Debug, Default)]
pub struct StepOrder {
    last: u64,
}

impl StepOrder {
    /// The last step; 0 before the first.
    pub fn last(self) -> u64 {
        self.last
    }

    /// Whether `step` follows the last one. If it does not, counts it in `stats`.
    pub fn follows(&mut self, step: u64, stats: &mut LineStats) -> bool {
        if step <= self.last {
            stats.n_out_of_order += 1;
            return false;
        }
        self.last = step;
        true
    }
}

// Estimates when each step was done, which `metrics.jsonl` does not record.
//
// The events record when a generation began to train. Each later step adds its duration, which is batch /
// images per second. An estimate is accurate to about one step, and never earlier than the one before.
// Without events, the clock begins at 0 (1970) and only differences are meaningful.

#[derive(Clone, Debug, Default)]
pub struct StepClock {
    training_since: BTreeMap<u64, u64>,
    generation: Option<u64>,
    /// In seconds since 1970.
    now: f64,
}

impl StepClock {
    pub fn new(events: &EventSummary) -> Self {
        Self {
            training_since: events.training_since.clone(),
            generation: None,
            now: events.span.map_or(0.0, |(first, _)| seconds(first)),
        }
    }

    /// Takes over generations that began since.
    pub fn follow(&mut self, events: &EventSummary) {
        self.training_since.clone_from(&events.training_since);
    }

    /// Returns when `step` was done, in seconds since 1970. `batch` counts the images of all ranks. Steps
    /// must come in order.
    pub fn at(&mut self, step: &MetricsLine, batch: u64) -> f64 {
        if self.generation != Some(step.generation) {
            self.generation = Some(step.generation);
            let since = self.training_since.get(&step.generation);
            self.now = self.now.max(since.copied().map_or(0.0, seconds));
        }
        self.now += step.seconds(batch).unwrap_or(0.0);
        self.now
    }
}

fn seconds(milliseconds: u64) -> f64 {
    milliseconds as f64 / 1e3
}

// `train_log.txt`: one line per committed step, in the order of the published log.

pub const TRAIN_LOG: &str = "train_log.txt";

/// What a line tells of its step, as written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogLine<'a> {
    /// Number of the committed step, from 1.
    pub step: Step,
    pub learning_rate: &'a str,
    pub loss: &'a str,
}

impl<'a> LogLine<'a> {
    /// Returns `None` if the line is not valid. The loss comes last, so a line without it is incomplete.
    pub fn parse(line: &'a str) -> Option<Self> {
        let field = |name: &str| {
            let (_, rest) = line.split_once(name)?;
            rest.split(',').next().map(str::trim)
        };
        let counter = |name: &str| {
            let (value, of) = field(name)?.split_once('/')?;
            Some((value.parse::<u64>().ok()?, of.parse::<u64>().ok()?))
        };

        let (epoch, _) = counter("epoch:")?;
        let (iteration, per_epoch) = counter("iteration:")?;
        let before = epoch.checked_sub(1)?.checked_mul(per_epoch)?;
        Some(Self {
            step: Step(before.checked_add(iteration)?),
            learning_rate: field("lr:")?,
            loss: field("loss:")?,
        })
    }
}
