//! Fits the length of a run to its deadline.
//!
//! ```text
//! a window of steps ends ── the run would end clearly too early or too late ──► drain ─┐
//! a machine comes or goes, or the run continues after a stop ──────────────────────────┴─► a generation with another last step
//! ```
//! The schedule changes only when a generation forms, and in that generation's record. So all devices switch at the same step,
//! and a stretch is undone and restored together with the steps that had it.
//!
//! The run aims at a margin before its deadline. It drains only for an error that is large against both that margin and the time
//! left. A smaller error waits until it is large, or until noise has cancelled it.

use std::time::Duration;

use m2t_common::records::ledger::Deadline;
use m2t_common::{Placement, Step};

use super::forecast::{WindowLength, duration_of};
use super::history::Totals;
use super::{Proposal, RunView, StepHistory};
use crate::Notice;

/// Until its speed is known, a run has at least so many steps left, so that measuring uses up little of its schedule.
const UNMEASURED_STEPS: u64 = 10_000;
/// An error is worth a drain from this share of the time left on.
const TOLERANCE: f64 = 0.2;
/// Speeds that differ by less than this share may be noise, and are averaged.
const NOISE: f64 = 0.4;

#[derive(Debug, Default)]
pub(super) struct DeadlineControl {
    /// Seconds per step of the newest placement; `None` until this coordinator has measured any.
    step_seconds: Option<f64>,
    /// Whether a window has ended since the placement or the deadline changed.
    is_measured: bool,
    window_start: Totals,
    /// Whether the deadline has changed since the last fit.
    is_new: bool,
    is_fit_due: bool,
}

#[derive(Debug)]
pub(crate) struct NewLength {
    pub(crate) last: Step,
    pub(crate) notice: Option<Notice>,
}

impl DeadlineControl {
    pub(super) fn begin_window(&mut self, history: &StepHistory) {
        self.window_start = history.totals;
    }

    pub(super) fn measure_again(&mut self, history: &StepHistory) {
        self.begin_window(history);
        self.is_measured = false;
        self.is_new = true;
    }

    /// At the end of a window, decides whether the run needs another length, or cannot meet a new deadline at all.
    pub(super) fn propose(&mut self, history: &StepHistory, run: &RunView<'_>) -> Option<Proposal> {
        let deadline = run.journal.deadline.as_ref()?;
        self.measure(history, deadline.at.since(run.time_of_day), run);
        if !self.is_fit_due {
            return None;
        }

        let fit = run.fit_now(deadline, self.step_seconds?)?;
        if run.cluster.has_unchecked_deadline() {
            return Some(
                fit.time_needed()
                    .map_or(Proposal::Accept, |needed| Proposal::Refuse { needed }),
            );
        }

        self.is_fit_due = false;
        let tolerance = if std::mem::take(&mut self.is_new) {
            0.0
        } else {
            TOLERANCE
        };
        fit.better_last(tolerance).map(|_| Proposal::Retime)
    }

    fn measure(&mut self, history: &StepHistory, left: Duration, run: &RunView<'_>) {
        let window = history.totals.since(self.window_start);
        let length = if self.is_measured {
            WindowLength::USUAL
        } else {
            WindowLength::FIRST
        };
        if !window.has_reached(length, left, run.n_steps_left()) {
            return;
        }

        let measured = window.seconds() / window.n_steps as f64;
        self.step_seconds = Some(match self.step_seconds {
            Some(known) if self.is_measured && (measured - known).abs() < NOISE * known => {
                known.midpoint(measured)
            }
            _ => measured,
        });
        self.is_measured = true;
        self.is_fit_due = true;
        self.begin_window(history);
    }

    pub(super) fn time_needed(
        &self,
        deadline: &Deadline,
        history: &StepHistory,
        run: &RunView<'_>,
    ) -> Option<Duration> {
        let step_seconds = self.step_seconds.or(history.seconds_per_step())?;
        run.fit_now(deadline, step_seconds)?.time_needed()
    }

    pub(super) fn length_for(
        &mut self,
        placement: &Placement,
        start: Step,
        run: &RunView<'_>,
    ) -> Option<NewLength> {
        if *placement != run.journal.placement {
            let gain = run.gain(placement, &run.journal.slowdowns);
            self.step_seconds = self.step_seconds.map(|seconds| seconds / gain);
            self.is_measured = false;
        }

        let last = run.last_step_from(start)?;
        let planned = Step(run.plan?.schedule.planned_steps());
        if start >= last || run.cluster.is_halting() {
            return None;
        }
        let Some(deadline) = &run.journal.deadline else {
            // The only deadline was refused.
            return (last != planned && start < planned).then_some(NewLength {
                last: planned,
                notice: None,
            });
        };
        let Some(step_seconds) = self.step_seconds else {
            let unmeasured = Step(start.0.saturating_add(UNMEASURED_STEPS));
            return (last == planned && last < unmeasured).then_some(NewLength {
                last: unmeasured,
                notice: None,
            });
        };

        let fit = run.fit(deadline, run.forecast(placement, start, step_seconds)?)?;
        let better = fit.better_last(0.0)?;
        let seconds = fit.forecast.seconds_to(better);
        let notice = Some(Notice::Retimed {
            last: better,
            step_time: duration_of(step_seconds),
            late_by: duration_of(seconds - fit.left),
        });
        Some(NewLength { last: better, notice })
    }

    /// Returns how long a group with a deadline still trains, with the changes that are to come.
    pub(crate) fn remaining(&self, run: &RunView<'_>) -> Option<Duration> {
        let deadline = run
            .journal
            .deadline
            .as_ref()
            .filter(|_| run.cluster.has_group())?;
        let Some(step_seconds) = self.step_seconds else {
            return Some(deadline.at.since(run.time_of_day));
        };

        let fit = run.fit_now(deadline, step_seconds)?;
        let last = fit.better_last(0.0).unwrap_or(fit.last);
        Some(duration_of(fit.forecast.seconds_to(last)))
    }
}
