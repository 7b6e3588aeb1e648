//! How long the rest of a run takes, and at which step it must end to meet a deadline.

use std::time::Duration;

use m2t_common::recipe::calendar::Calendar;
use m2t_common::recipe::schedule::Schedule;
use m2t_common::records::ledger::Deadline;
use m2t_common::{Placement, Step};

use super::history::newest_first;
use super::{RunView, StepHistory, lower_median};

/// No step takes more of the schedule than one of so many, even if the run then ends late.
const FEWEST_STEPS: f64 = 30.0;
/// The margin has this share of the whole time, up to so many seconds.
const MARGIN_SHARE: f64 = 0.02;
const LONGEST_MARGIN: f64 = 600.0;
/// No run has more steps.
const MOST_STEPS: u64 = 1 << 40;
/// A cost is the median of so many measurements, because any one may contain a stall.
const N_COSTS: usize = 3;
/// The only measurement of a checkpoint counts up to so many seconds.
const LONGEST_SINGLE_SAVING: f64 = 300.0;

/// The costs of a run from one step on, in seconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Forecast<'a> {
    from: Step,
    /// Without evaluations.
    step: f64,
    /// What the first step of a generation takes more.
    start: f64,
    evaluation: f64,
    is_evaluation_confirmed: bool,
    calendar: Calendar<'a>,
    /// Writing and verifying the last checkpoint.
    saving: f64,
}

impl<'a> Forecast<'a> {
    pub(super) fn of(
        placement: &Placement,
        from: Step,
        step: f64,
        history: &StepHistory,
        run: &RunView<'a>,
    ) -> Option<Self> {
        let evaluations = evaluation_seconds(placement, history, run);
        Some(Self {
            from,
            step,
            start: history.start_seconds,
            is_evaluation_confirmed: evaluations.len() > 1,
            evaluation: lower_median(evaluations).unwrap_or_default(),
            calendar: Calendar::new(run.recipe, run.plan?),
            // It is read again to verify it.
            saving: 2.0 * checkpoint_seconds(run),
        })
    }

    /// Returns the seconds until a run with this last step is evaluated and saved.
    pub(super) fn seconds_to(&self, last: Step) -> f64 {
        let stepping = last.0.saturating_sub(self.from.0) as f64 * self.step;
        let mut on_the_way = self.calendar.n_evaluations_between(self.from, last) as f64 * self.evaluation;
        if !self.is_evaluation_confirmed {
            on_the_way = on_the_way.min(stepping);
        }
        stepping + on_the_way + self.evaluation + self.saving
    }

    /// Returns the latest last step that takes at most `seconds`; `from` if there is none.
    fn last_within(&self, seconds: f64) -> Step {
        let mut fits = self.from.0;
        let mut too_late = MOST_STEPS;

        while too_late.saturating_sub(fits) > 1 {
            let middle = fits.midpoint(too_late);
            if self.seconds_to(Step(middle)) <= seconds {
                fits = middle;
            } else {
                too_late = middle;
            }
        }
        Step(fits)
    }
}

/// Returns how long the run takes to its present last step. `None` if it waits, or has not yet timed a step.
pub(super) fn remaining(history: &StepHistory, run: &RunView<'_>) -> Option<Duration> {
    let step = history.seconds_per_step().filter(|_| run.cluster.has_group())?;
    let forecast = Forecast::of(&run.journal.placement, run.committed, step, history, run)?;
    let last = Step(run.plan?.schedule.total_steps);
    Some(duration_of(forecast.seconds_to(last)))
}

/// Saturates at both ends.
pub(super) fn duration_of(seconds: f64) -> Duration {
    Duration::try_from_secs_f64(seconds.max(0.0)).unwrap_or(Duration::MAX)
}

/// How a run fits its deadline. Times are in seconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fit<'a> {
    pub(super) forecast: Forecast<'a>,
    pub(super) left: f64,
    margin: f64,
    /// The last step as it is, and the earliest that it may become.
    pub(super) last: Step,
    earliest: Step,
}

impl<'a> Fit<'a> {
    pub(super) fn of(forecast: Forecast<'a>, deadline: &Deadline, run: &RunView<'_>) -> Option<Self> {
        let schedule = &run.plan?.schedule;

        // The margin covers a late loss of a machine, and an ending that takes longer than expected.
        let margin = (MARGIN_SHARE * deadline.given().as_secs_f64()).min(LONGEST_MARGIN)
            + run.recipe.run.heartbeat_timeout.as_secs_f64()
            + forecast.start
            + forecast.step
            + f64::midpoint(forecast.evaluation, forecast.saving);

        Some(Self {
            forecast,
            left: run.time_until(deadline).as_secs_f64(),
            margin,
            last: schedule.last_step_at(forecast.from),
            earliest: earliest_end(schedule, forecast.from, run),
        })
    }

    /// Returns the last step that meets the deadline best, if that moves the end by more than half the margin and by more than
    /// this share of the time left.
    pub(super) fn better_last(&self, tolerance: f64) -> Option<Step> {
        let forecast = &self.forecast;
        let best = forecast.last_within(self.left - self.margin).max(self.earliest);
        let shift = (forecast.seconds_to(best) - forecast.seconds_to(self.last)).abs();

        let is_worthwhile = shift > (self.margin / 2.0).max(tolerance * self.left);
        (is_worthwhile && forecast.from < self.last).then_some(best)
    }

    /// Returns the time that the run should be given from now on, if it cannot meet its deadline.
    pub(super) fn time_needed(&self) -> Option<Duration> {
        let least = self.forecast.seconds_to(self.earliest);
        // Whoever gives just this time should not be refused again.
        let advised = 1.2 * least + self.margin;
        (least + self.margin / 2.0 > self.left).then(|| duration_of(advised.ceil()))
    }
}

/// Returns the earliest last step that the run may be given at `from`.
pub(super) fn earliest_end(schedule: &Schedule, from: Step, run: &RunView<'_>) -> Step {
    let share = if schedule.is_spent_at(from) {
        1.0
    } else {
        schedule.share_after(from)
    };
    let n_fewest = (FEWEST_STEPS * share).ceil().max(1.0) as u64;
    let frozen_steps = run.recipe.training.warm_start.frozen_steps;
    Step(from.0.max(frozen_steps).saturating_add(n_fewest)).min(schedule.last_step_at(from))
}

/// Returns what the newest evaluations would take with `placement`: as long as they did, or longer on fewer devices.
fn evaluation_seconds(placement: &Placement, history: &StepHistory, run: &RunView<'_>) -> Vec<f64> {
    let newest = newest_first(run.evaluations).take(N_COSTS);

    Vec::from_iter(newest.map(|lines| {
        let mut spans = run.journal.ledger.spans.iter();
        let span = spans.rfind(|span| span.generation == lines[0].generation);
        let then = span.map_or(&run.journal.placement, |span| &span.placement);
        history.seconds_of(lines)
            * (then.devices.len() as f64 / placement.devices.len().max(1) as f64).max(1.0)
    }))
}

fn checkpoint_seconds(run: &RunView<'_>) -> f64 {
    let newest = run.journal.checkpoints.values().rev().map(|report| report.cost);
    let timed = newest
        .map(|cost| cost.stall.as_secs_f64() + cost.writing.as_secs_f64())
        .filter(|seconds| *seconds > 0.0);

    let costs = Vec::from_iter(timed.take(N_COSTS));
    match costs[..] {
        [only] => only.min(LONGEST_SINGLE_SAVING),
        _ => lower_median(costs).unwrap_or_default(),
    }
}
