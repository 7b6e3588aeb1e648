//! Tells stalls from speed. A step has stalled if it took far longer than those before it.
//!
//! A stall costs its time, and says nothing about the next steps. The exception is a short one that keeps recurring, such as a
//! slow checkpoint after every epoch.

use std::collections::VecDeque;
use std::time::Duration;

use m2t_common::Step;

/// A stalled step takes this many times as long as the usual one, and this many seconds more.
const FACTOR: f64 = 5.0;
const LEAST_SECONDS: f64 = 1.0;
/// A stall recurs if so many of the last ones were at least half as long.
const N_ALIKE: usize = 3;
const N_KEPT: usize = 8;
const LONGEST_RECURRING: f64 = 120.0;

#[derive(Debug, Default)]
pub(super) struct Stalls {
    /// The seconds of all stalls, by their cause.
    pub(super) seconds: StallSeconds,
    /// Counts those that did not recur.
    pub(super) n_single: u64,
    /// The seconds of the last short ones.
    recent: VecDeque<f64>,
    /// The newest wait for unreadable images that a device has reported.
    outage: Option<(Step, Duration)>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct StallSeconds {
    pub(super) data: f64,
    pub(super) other: f64,
}

/// Returns the part of a step's `seconds` that was a stall.
pub(super) fn stalled(seconds: f64, usual: f64) -> f64 {
    if seconds > FACTOR * usual + LEAST_SECONDS {
        seconds - usual
    } else {
        0.0
    }
}

impl Stalls {
    /// Books a stall, and returns whether it recurs.
    pub(super) fn add(&mut self, seconds: f64, is_for_data: bool) -> bool {
        if is_for_data {
            self.seconds.data += seconds;
        } else {
            self.seconds.other += seconds;
        }

        let n_alike = self
            .recent
            .iter()
            .filter(|other| **other >= seconds / 2.0)
            .count();
        let is_short = seconds <= LONGEST_RECURRING;
        if is_short {
            self.recent.push_front(seconds);
            self.recent.truncate(N_KEPT);
        }

        let recurs = is_short && n_alike >= N_ALIKE;
        self.n_single += u64::from(!recurs);
        recurs
    }

    pub(super) fn note_outage(&mut self, step: Step, duration: Duration) {
        // Several machines wait at the same time.
        if duration.as_secs_f64() > self.outage_at(step) {
            self.outage = Some((step, duration));
        }
    }

    /// Returns the seconds for which the images were away while the run was at `step`.
    pub(super) fn outage_at(&self, step: Step) -> f64 {
        let outage = self.outage.filter(|(at, _)| *at == step);
        outage.map_or(0.0, |(_, duration)| duration.as_secs_f64())
    }
}
