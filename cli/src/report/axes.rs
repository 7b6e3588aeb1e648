//! What the charts are drawn over. Steps compare only runs with equal batches, and say nothing about their cost.

use std::collections::BTreeMap;

use clap::ValueEnum;
use itertools::Itertools;
use serde::Serialize;

use super::run::RunReport;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(super) enum Axis {
    Epochs,
    Images,
    Time,
    Steps,
}

/// Turns the steps of all runs into places on one axis.
#[derive(Serialize)]
pub(super) struct Scale {
    /// In the singular.
    pub(super) unit: &'static str,
    /// For each run, some steps with their places, from step 0 on. Other steps lie on the lines through these.
    knots: Vec<Vec<(u64, f64)>>,
}

impl Axis {
    /// Returns the fairest axis that all runs have.
    pub(super) fn usual(runs: &[RunReport]) -> Self {
        let sizes = runs.iter().map(|run| Some(run.account.as_ref()?.n_samples));
        let preferred: &[Self] = match runs {
            [_] => &[],
            _ if sizes.clone().all_equal() => &[Self::Epochs, Self::Images],
            _ => &[Self::Images],
        };

        let mut known = preferred.iter().filter(|axis| axis.scale(runs).is_some());
        known.next().copied().unwrap_or(Self::Steps)
    }

    /// Returns the axes that all runs have.
    pub(super) fn scales(runs: &[RunReport]) -> BTreeMap<Self, Scale> {
        let all = Self::value_variants().iter();
        all.filter_map(|axis| Some((*axis, axis.scale(runs)?))).collect()
    }

    /// Returns `None` if a run with steps lacks the records for this axis.
    pub(super) fn scale(self, runs: &[RunReport]) -> Option<Scale> {
        let longest = runs.iter().map(|run| run.stepping_seconds).fold(0.0, f64::max);
        let (unit, size) = match self {
            Self::Epochs => ("epoch", 1.0),
            Self::Images => ("image", 1.0),
            Self::Steps => ("step", 1.0),
            Self::Time if longest < 180.0 => ("second", 1.0),
            Self::Time if longest < 180.0 * 60.0 => ("minute", 60.0),
            Self::Time => ("hour", 3600.0),
        };

        let mut knots = Vec::new();
        for run in runs {
            let later = match self {
                _ if run.n_steps == 0 => vec![(1, 1.0)],
                Self::Epochs => vec![(run.steps_per_epoch()?, 1.0)],
                Self::Images => vec![(1, run.number("batch")? as f64)],
                Self::Steps => vec![(1, 1.0)],
                Self::Time => run.times()?,
            };
            let scaled = later.into_iter().map(|(step, place)| (step, place / size));
            knots.push([(0, 0.0)].into_iter().chain(scaled).collect());
        }
        Some(Scale { unit, knots })
    }
}

impl Scale {
    /// `report.js` does the same.
    pub(super) fn place(&self, run: usize, step: u64) -> f64 {
        let knots = &self.knots[run];
        let next = knots
            .partition_point(|knot| knot.0 < step)
            .clamp(1, knots.len() - 1);
        let (from, start) = knots[next - 1];
        let (to, end) = knots[next];
        start + (end - start) * (step - from) as f64 / (to - from).max(1) as f64
    }
}
