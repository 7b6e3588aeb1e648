//! Counters of this coordinator, for `/metrics`.

use std::time::Duration;

use m2t_common::Step;
use m2t_common::records::journal::RulingKind;
use m2t_coordinator_core::{Notice, Severity};

/// Upper bounds of the histogram of regroup durations, in seconds.
pub(crate) const RECOVERY_BOUNDS: [f64; 9] = [0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0];

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct RunCounters {
    /// Committed steps; repeated steps count again.
    pub(crate) n_steps: u64,
    pub(crate) n_regroups: u64,
    /// Regroups that nobody asked for.
    pub(crate) n_unplanned_regroups: u64,
    pub(crate) n_not_finite: u64,
    /// The step that was counted last as not finite. Several devices may tell of it.
    not_finite: Option<Step>,
    /// Verified steps in which devices differed.
    pub(crate) n_mismatches: u64,
    /// Devices of the largest generation.
    pub(crate) most_devices: usize,
    pub(crate) n_checkpoints: u64,
    /// Checkpoints that could not be written, and damaged ones.
    pub(crate) n_failed_checkpoints: u64,
    pub(crate) n_lost_machines: u64,
    /// Records and lines that wait in memory for the disk.
    pub(crate) n_unwritten: u64,
    /// Number of regroups in each bucket of [`RECOVERY_BOUNDS`]. The last bucket has no upper bound.
    pub(crate) recoveries: [u64; RECOVERY_BOUNDS.len() + 1],
    /// Total duration of all regroups.
    pub(crate) recovering: Duration,
}

impl RunCounters {
    pub(super) fn notice(&mut self, notice: &Notice) {
        match notice {
            Notice::Ended { .. } => {
                self.n_regroups += 1;
                self.n_unplanned_regroups += u64::from(notice.severity() != Severity::Info);
            }
            Notice::NotFinite { step, .. } if self.not_finite != Some(*step) => {
                self.not_finite = Some(*step);
                self.n_not_finite += 1;
            }
            Notice::Ruled(ruling) if !matches!(ruling.kind, RulingKind::Mixed { .. }) => {
                self.n_mismatches += 1;
            }
            Notice::Formed { n_devices, .. } => self.most_devices = self.most_devices.max(*n_devices),
            Notice::Checkpoint { .. } => self.n_checkpoints += 1,
            Notice::CheckpointFailed { .. } | Notice::CheckpointAwaited { .. } | Notice::Damaged { .. } => {
                self.n_failed_checkpoints += 1;
            }
            Notice::Lost { .. } => self.n_lost_machines += 1,
            Notice::Recovered { timing, .. } => self.recovered(timing.total()),
            _ => {}
        }
    }

    fn recovered(&mut self, took: Duration) {
        let seconds = took.as_secs_f64();
        let bucket = RECOVERY_BOUNDS.partition_point(|bound| *bound < seconds);
        self.recoveries[bucket] += 1;
        self.recovering += took;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_regroup_counts_in_the_first_bucket_that_holds_it() {
        let mut counters = RunCounters::default();
        for milliseconds in [100, 101, 900, 61_000] {
            counters.recovered(Duration::from_millis(milliseconds));
        }
        assert_eq!(counters.recoveries, [1, 1, 0, 1, 0, 0, 0, 0, 0, 1]);
        assert_eq!(counters.recovering, Duration::from_millis(62_101));
    }
}
