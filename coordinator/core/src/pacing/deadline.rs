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

use m2t_common::recipe::schedule::Stretch;
use m2t_common::records::ledger::Deadline;
use m2t_common::{Placement, Step};

use super::estimate::SpeedEstimate;
use super::forecast::{Fit, Forecast, duration_of, earliest_end};
use super::{Proposal, RunView, StepHistory};
use crate::{Notice, Rare};

/// An error is worth a drain from this share of the time left on.
const TOLERANCE: f64 = 0.2;
/// A run is cut short if at least this share of its schedule gets less than this share of the time that was meant for it.
const CUT_SCHEDULE: f64 = 0.1;
const CUT_TIME: f64 = 0.2;

#[derive(Debug, Default)]
pub(super) struct DeadlineControl {
    speed: SpeedEstimate,
    /// The tolerance of the fit that is due.
    due: Option<f64>,
    /// The stalls that have been made up for.
    n_stalls: u64,
}

#[derive(Debug)]
pub(crate) struct NewLength {
    pub(crate) stretch: Stretch,
    pub(crate) notice: Option<Notice>,
    pub(crate) is_cut_short: bool,
}

impl DeadlineControl {
    pub(super) fn begin_window(&mut self, history: &StepHistory) {
        self.speed.begin_window(history);
    }

    pub(super) fn measure_again(&mut self, history: &StepHistory) {
        self.speed.expect(1.0);
        self.speed.begin_window(history);
        self.fit_exactly();
    }

    /// The time left has changed, which is no noise that could cancel out.
    pub(super) fn fit_exactly(&mut self) {
        self.due = Some(0.0);
    }

    /// Decides whether the run needs another length, or cannot meet a new deadline at all.
    pub(super) fn propose(&mut self, history: &StepHistory, run: &RunView<'_>) -> Option<Proposal> {
        let Some(deadline) = &run.journal.deadline else {
            self.speed.step_seconds = None;
            return untimed_last(run.committed, run).map(|_| Proposal::Retime);
        };

        let is_first = self.speed.step_seconds.is_none();
        if self.speed.update(history, run.time_until(deadline), run) {
            self.due.get_or_insert(if is_first { 0.0 } else { TOLERANCE });
        }
        if std::mem::replace(&mut self.n_stalls, history.stalls.n_single) != history.stalls.n_single {
            self.fit_exactly();
            run.marks.set(Rare::FitAfterStall);
        }

        let tolerance = self.due.filter(|_| self.speed.is_measured())?;
        let fit = fit_now(deadline, self.speed.step_seconds?, history, run)?;
        if deadline.unchecked.is_some() {
            return Some(
                fit.time_needed()
                    .map_or(Proposal::Accept, |needed| Proposal::Refuse { needed }),
            );
        }

        self.due = None;
        let must_reopen = must_reopen(run.committed, run);
        (must_reopen || fit.better_last(tolerance).is_some()).then_some(Proposal::Retime)
    }

    pub(super) fn time_needed(
        &self,
        deadline: &Deadline,
        history: &StepHistory,
        run: &RunView<'_>,
    ) -> Option<Duration> {
        let step_seconds = self.speed.step_seconds.or(history.seconds_per_step())?;
        fit_now(deadline, step_seconds, history, run)?.time_needed()
    }

    pub(super) fn length_for(
        &mut self,
        placement: &Placement,
        start: Step,
        history: &StepHistory,
        run: &RunView<'_>,
    ) -> Option<NewLength> {
        if *placement != run.journal.placement {
            self.speed.expect(run.gain(placement, &run.journal.slowdowns));
        }

        let schedule = &run.plan?.schedule;
        if start >= schedule.last_step_at(start) || run.cluster.is_halting() {
            return None;
        }
        let Some(deadline) = &run.journal.deadline else {
            return Some(stretch_to(untimed_last(start, run)?, start, run).into());
        };
        let Some(step_seconds) = self.speed.step_seconds.filter(|_| deadline.unchecked.is_none()) else {
            // A command that is refused must leave the run as it was.
            let has_no_length = deadline.unchecked.is_none() && schedule.stretches_at(start).next().is_none();
            let is_short = schedule.last_step_at(start).0 - start.0 < Stretch::PROVISIONAL_STEPS / 2;
            return (is_short && (deadline.is_unchecked_option() || has_no_length))
                .then(|| Stretch::provisional(start).into());
        };

        let fit = Fit::of(
            Forecast::of(placement, start, step_seconds, history, run)?,
            deadline,
            run,
        )?;
        let last = fit
            .better_last(0.0)
            .or(must_reopen(start, run).then_some(fit.last))?;
        let share = schedule.share_after(start);
        Some(NewLength {
            stretch: stretch_to(last, start, run),
            notice: Some(Notice::Retimed {
                last,
                step_time: duration_of(step_seconds),
                late_by: duration_of(fit.forecast.seconds_to(last) - fit.left),
            }),
            is_cut_short: last < fit.last
                && share >= CUT_SCHEDULE
                && fit.left < CUT_TIME * share * deadline.given().as_secs_f64(),
        })
    }

    /// Returns how long a group with a deadline still trains, with the changes that are to come.
    pub(super) fn remaining(&self, history: &StepHistory, run: &RunView<'_>) -> Option<Duration> {
        let deadline = run
            .journal
            .deadline
            .as_ref()
            .filter(|_| run.cluster.has_group())?;
        let Some(step_seconds) = self.speed.step_seconds else {
            return Some(run.time_until(deadline));
        };

        let fit = fit_now(deadline, step_seconds, history, run)?;
        let last = fit.better_last(0.0).unwrap_or(fit.last);
        Some(duration_of(fit.forecast.seconds_to(last)))
    }
}

impl From<Stretch> for NewLength {
    fn from(stretch: Stretch) -> Self {
        Self {
            stretch,
            notice: None,
            is_cut_short: false,
        }
    }
}

fn fit_now<'a>(
    deadline: &Deadline,
    step_seconds: f64,
    history: &StepHistory,
    run: &RunView<'a>,
) -> Option<Fit<'a>> {
    let forecast = Forecast::of(&run.journal.placement, run.committed, step_seconds, history, run)?;
    Fit::of(forecast, deadline, run)
}

/// Whether the run was extended by time, and its schedule still rests at its end.
fn must_reopen(from: Step, run: &RunView<'_>) -> bool {
    let schedule = run.plan.map(|plan| &plan.schedule);
    schedule.is_some_and(|schedule| {
        schedule.is_spent_at(from)
            && schedule
                .stretches_at(from)
                .next()
                .is_some_and(|newest| !newest.reopens && from < newest.last)
    })
}

fn stretch_to(last: Step, from: Step, run: &RunView<'_>) -> Stretch {
    let reopens = run.plan.is_some_and(|plan| plan.schedule.is_spent_at(from));
    if reopens {
        run.marks.set(Rare::Reopened);
    }
    Stretch {
        reopens,
        ..Stretch::new(from, last)
    }
}

/// Returns another last step for a run whose deadline was refused or removed. That never shortens a fitted schedule.
fn untimed_last(from: Step, run: &RunView<'_>) -> Option<Step> {
    let schedule = &run.plan?.schedule;
    let newest = schedule.stretches_at(from).next()?;
    let mut inherited = run
        .journal
        .inherited
        .iter()
        .flat_map(|parents| &parents.stretches);
    if !newest.is_provisional() && inherited.any(|stretch| *stretch == newest) {
        // A branch ends where its parent was to end.
        return None;
    }
    let fitted = schedule
        .stretches_at(from)
        .find(|stretch| !stretch.is_provisional());

    let last = fitted
        .map_or(Step(0), |fitted| fitted.last)
        .max(Step(schedule.planned_steps()))
        .max(earliest_end(schedule, from, run));
    (last != newest.last && from < newest.last).then_some(last)
}
