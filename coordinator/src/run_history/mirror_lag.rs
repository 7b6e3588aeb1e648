//! How far the mirror is behind the run. This is measured here, because the mirror's own thread may be waiting for the
//! disk or the store.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use m2t_common::Step;
use m2t_common::protocol::status::MirrorStatus;

/// Lag above which the log warns, and the interval between two warnings.
const LONG_LAG: Duration = Duration::from_secs(60);

/// What the mirror's thread reports.
#[derive(Clone, Debug)]
pub(crate) struct MirrorState {
    pub(crate) url: String,
    /// Of the mirror's newest checkpoint.
    pub(crate) step: Option<Step>,
    pub(crate) problem: Option<String>,
}

#[derive(Debug, Default)]
pub(super) struct MirrorLag {
    /// `None` without a mirror.
    state: Option<MirrorState>,
    /// When the run got each checkpoint that the mirror lacks, and its newest one.
    checkpoints: BTreeMap<Step, Instant>,
    warned: Option<Instant>,
}

impl MirrorLag {
    pub(super) fn set(&mut self, state: MirrorState) {
        self.checkpoints.retain(|step, _| Some(*step) >= state.step);
        self.state = Some(state);
    }

    pub(super) fn add_checkpoint(&mut self, step: Step, now: Instant) {
        if self.state.is_none() {
            self.checkpoints.clear();
        }
        self.checkpoints.insert(step, now);
    }

    pub(super) fn forget_after(&mut self, after: Step) {
        self.checkpoints.retain(|step, _| *step <= after);
    }

    pub(super) fn status(&self, now: Instant) -> Option<MirrorStatus> {
        let state = self.state.clone()?;
        let newest = self.checkpoints.keys().next_back().map_or(0, |step| step.0);
        let oldest_lacking = self
            .checkpoints
            .iter()
            .find(|(step, _)| Some(**step) > state.step);

        Some(MirrorStatus {
            url: state.url,
            step: state.step,
            lag_steps: newest.saturating_sub(state.step.unwrap_or_default().0),
            lag: oldest_lacking.map_or(Duration::ZERO, |(_, at)| now.duration_since(*at)),
            problem: state.problem,
        })
    }

    /// Returns the warning that is due. The mirror's thread warns of a problem itself.
    pub(super) fn warning(&mut self, now: Instant) -> Option<String> {
        let status = self.status(now)?;
        let has_warned = self.warned.is_some_and(|at| now < at + LONG_LAG);
        if status.lag <= LONG_LAG || status.problem.is_some() || has_warned {
            return None;
        }

        self.warned = Some(now);
        Some(format!(
            "the mirror {} is {} steps and {} s behind the run's checkpoints; the coordinator's disk or its link to the store is slow",
            status.url,
            status.lag_steps,
            status.lag.as_secs()
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lag_counts_from_the_oldest_lacking_checkpoint_and_a_long_one_is_told_once_a_minute() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mirrored = |step| MirrorState {
            url: "s3://runs/a".to_owned(),
            step: Some(Step(step)),
            problem: None,
        };
        let mut lag = MirrorLag::default();
        assert_eq!(lag.status(start), None);
        lag.set(mirrored(10));
        lag.add_checkpoint(Step(20), at(10));
        lag.add_checkpoint(Step(30), at(40));
        let status = lag.status(at(50)).unwrap();
        assert_eq!((status.lag_steps, status.lag.as_secs()), (20, 40));
        assert_eq!(lag.warning(at(50)), None);
        assert!(lag.warning(at(80)).unwrap().contains("20 steps and 70 s behind"));
        assert_eq!(lag.warning(at(100)), None);
        assert!(lag.warning(at(141)).is_some());
        lag.set(mirrored(30));
        let status = lag.status(at(300)).unwrap();
        assert_eq!((status.lag_steps, status.lag), (0, Duration::ZERO));
        assert_eq!(lag.warning(at(300)), None);
    }
}
