//! Deliberate bugs in the handling of time.

use m2t_coordinator_core::{Effect, Input, JournalRecord, Notice};

use super::Mutation;
use crate::history::{History, Kind};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TimingBug {
    SurveysWithoutTimeout,
    /// Does not journal that a deadline is unchecked.
    ForgetsTheCheck,
    IgnoresTheTimeOfDay,
    /// Fits a schedule to a tenth of the speed.
    RushesTheSchedule,
}

impl TimingBug {
    pub(super) fn tamper(self, seen: &crate::observed::Observed, effects: &mut [Effect]) {
        for effect in effects {
            match (self, effect) {
                (
                    Self::ForgetsTheCheck,
                    Effect::Persist(JournalRecord::Deadline {
                        deadline: Some(deadline),
                    }),
                ) => deadline.unchecked = None,
                (
                    Self::RushesTheSchedule,
                    Effect::Notify {
                        notice: Notice::Retimed { last, .. },
                        ..
                    },
                ) => {
                    last.0 -= last.0.saturating_sub(seen.metrics.0) * 9 / 10;
                }
                _ => {}
            }
        }
    }

    pub(super) fn distort(self, input: &mut Input) {
        if let (Self::IgnoresTheTimeOfDay, Input::ClockMoved { lag_ms }) = (self, input) {
            *lag_ms = (*lag_ms).min(0);
        }
    }
}

#[test]
fn each_is_caught_by_its_invariant() {
    for (bug, invariant) in [
        (TimingBug::SurveysWithoutTimeout, "silent_lost"),
        (TimingBug::ForgetsTheCheck, "no_accident"),
        (TimingBug::IgnoresTheTimeOfDay, "on_time"),
        (TimingBug::RushesTheSchedule, "time_used"),
    ] {
        let failures = (0..1_000).filter_map(|seed| {
            History::new(Kind::Timed, seed)
                .run(Some(Mutation::Timing(bug)))
                .err()
        });
        assert!(
            failures
                .flatten()
                .any(|violation| violation.invariant == invariant),
            "{bug:?}"
        );
    }
}
