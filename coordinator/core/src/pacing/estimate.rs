//! The seconds per step that a deadline counts on, from windows of the history.
//!
//! A schedule that was compressed by mistake is spent, and one that is compressed late is not. So a much lower speed counts
//! only once a second window has shown it, and a much higher one at once.

use std::time::Duration;

use super::history::Totals;
use super::{RunView, StepHistory, stalls};
use crate::Rare;

/// Speeds that differ by less than this share may be noise, and are averaged.
const NOISE: f64 = 0.4;

#[derive(Debug, Default)]
pub(super) struct SpeedEstimate {
    /// Of the newest placement; `None` until this coordinator has measured any.
    pub(super) step_seconds: Option<f64>,
    /// The typical step at the end of the last window; `None` if the placement or the deadline has changed since.
    typical: Option<Duration>,
    /// The result of a slow window that awaits the next one.
    doubted: Option<f64>,
    window_start: Totals,
    n_seen: u64,
}

impl SpeedEstimate {
    pub(super) fn begin_window(&mut self, history: &StepHistory) {
        self.window_start = history.totals;
        self.n_seen = history.totals.n_steps;
    }

    pub(super) fn is_measured(&self) -> bool {
        self.typical.is_some()
    }

    /// Expects the steps to be `gain` times as fast, until a short window has measured them.
    pub(super) fn expect(&mut self, gain: f64) {
        self.step_seconds = self.step_seconds.map(|seconds| seconds / gain);
        self.typical = None;
        self.doubted = None;
    }

    /// Returns whether a window has ended with a new estimate. `left` is the time until the deadline.
    pub(super) fn update(&mut self, history: &StepHistory, left: Duration, run: &RunView<'_>) -> bool {
        if std::mem::replace(&mut self.n_seen, history.totals.n_steps) == history.totals.n_steps {
            return false;
        }

        let typical = history.typical();
        if self.typical.is_some_and(|then| typical < then / 2) {
            self.expect(1.0);
            self.begin_window(history);
        }

        let length = match (self.doubted, self.typical) {
            (Some(_), _) => WindowLength::SECOND,
            (None, Some(_)) => WindowLength::USUAL,
            (None, None) => WindowLength::FIRST,
        };
        let window = history.totals.since(self.window_start);
        if !window.has_reached(length, left, run.n_steps_left()) {
            return false;
        }
        self.begin_window(history);

        let measured = window.seconds() / window.n_steps as f64;
        self.step_seconds = Some(match (self.step_seconds, self.doubted.take()) {
            // The first steps have too few before them to reveal a stall.
            (None, _) if stalls::stalled(measured, typical.as_secs_f64()) > 0.0 => typical.as_secs_f64(),
            (Some(_), Some(doubted)) => measured.min(doubted),
            (Some(known), None) if measured >= (1.0 + NOISE) * known => {
                self.doubted = Some(measured);
                run.marks.set(Rare::SecondWindow);
                return false;
            }
            (Some(known), None) if self.is_measured() && measured > (1.0 - NOISE) * known => {
                known.midpoint(measured)
            }
            _ => measured,
        });
        self.typical = Some(typical);
        true
    }
}

/// When a window is long enough.
#[derive(Clone, Copy, Debug)]
struct WindowLength {
    /// Of the time or of the steps that are left.
    share: f64,
    most_seconds: f64,
    fewest_steps: u64,
}

impl WindowLength {
    /// While the speed of a placement is not measured.
    const FIRST: Self = Self {
        share: 0.02,
        most_seconds: 30.0,
        fewest_steps: 3,
    };
    /// After a slow one.
    const SECOND: Self = Self {
        share: 0.05,
        most_seconds: f64::INFINITY,
        fewest_steps: 5,
    };
    const USUAL: Self = Self {
        share: 0.1,
        most_seconds: f64::INFINITY,
        fewest_steps: 10,
    };
}

impl Totals {
    /// `left` is the time until the deadline, and `n_left` the number of steps until the last one.
    fn has_reached(&self, length: WindowLength, left: Duration, n_left: u64) -> bool {
        let share = (self.seconds() / left.as_secs_f64()).max(self.n_steps as f64 / n_left as f64);
        let is_long = share >= length.share || self.seconds() >= length.most_seconds;

        // Near the end, more steps would leave no time to act on them.
        let is_urgent = share >= 0.5 && self.n_steps >= WindowLength::FIRST.fewest_steps;
        (is_long && self.n_steps >= length.fewest_steps) || is_urgent
    }
}
