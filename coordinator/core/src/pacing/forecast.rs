//! How long the rest of a run takes, and at which step it must end to meet a deadline.

use std::time::Duration;

use m2t_common::records::ledger::Deadline;
use m2t_common::{Placement, Step};

use super::RunView;
use super::history::Totals;

/// No step takes more of the schedule than one of so many, even if the run then ends late.
const FEWEST_STEPS: f64 = 30.0;
/// The margin has this share of the whole time, up to so many seconds.
const MARGIN_SHARE: f64 = 0.02;
const LONGEST_MARGIN: f64 = 600.0;
/// No run has more steps.
const MOST_STEPS: u64 = 1 << 40;

/// The costs of a run from one step on, in seconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Forecast {
    pub(super) from: Step,
    /// Without evaluations.
    pub(super) step: f64,
    pub(super) evaluation: f64,
    /// Steps between two evaluations.
    pub(super) evaluate_every: u64,
    /// Writing and verifying the last checkpoint.
    pub(super) saving: f64,
}

impl Forecast {
    /// Returns the seconds until a run with this last step is evaluated and saved.
    pub(super) fn seconds_to(&self, last: Step) -> f64 {
        let n_before = |step: Step| step.0.saturating_sub(1) / self.evaluate_every.max(1);
        let n_evaluations = n_before(last).saturating_sub(n_before(self.from)) + 1;
        let n_steps = last.0.saturating_sub(self.from.0);
        n_steps as f64 * self.step + n_evaluations as f64 * self.evaluation + self.saving
    }

    /// Returns the latest last step that takes at most `seconds`; `from` if there is none.
    pub(super) fn last_within(&self, seconds: f64) -> Step {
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

/// Saturates at both ends.
pub(super) fn duration_of(seconds: f64) -> Duration {
    Duration::try_from_secs_f64(seconds.max(0.0)).unwrap_or(Duration::MAX)
}

/// When a window is long enough.
#[derive(Clone, Copy, Debug)]
pub(super) struct WindowLength {
    /// Of the time or of the steps that are left.
    share: f64,
    most_seconds: f64,
    fewest_steps: u64,
}

impl WindowLength {
    /// While the speed of a placement is not measured.
    pub(super) const FIRST: Self = Self {
        share: 0.02,
        most_seconds: 30.0,
        fewest_steps: 3,
    };
    pub(super) const USUAL: Self = Self {
        share: 0.1,
        most_seconds: f64::INFINITY,
        fewest_steps: 10,
    };
}

impl Totals {
    /// `left` is the time until the deadline, and `n_left` the number of steps until the last one.
    pub(super) fn has_reached(&self, length: WindowLength, left: Duration, n_left: u64) -> bool {
        let share = (self.seconds() / left.as_secs_f64()).max(self.n_steps as f64 / n_left as f64);
        let is_long = share >= length.share || self.seconds() >= length.most_seconds;

        // Near the end, more steps would leave no time to act on them.
        let is_urgent = share >= 0.5 && self.n_steps >= WindowLength::FIRST.fewest_steps;
        (is_long && self.n_steps >= length.fewest_steps) || is_urgent
    }
}

/// How a run fits its deadline. Times are in seconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fit {
    pub(super) forecast: Forecast,
    pub(super) left: f64,
    margin: f64,
    /// The last step as it is, and the earliest that it may become.
    pub(super) last: Step,
    earliest: Step,
}

impl Fit {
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

impl RunView<'_> {
    /// Returns the last step that applied when the run was at `step`.
    pub(super) fn last_step_from(&self, step: Step) -> Option<Step> {
        let planned = self.plan?.schedule.planned_steps();
        let mut stretches = self.journal.stretches.iter();
        let stretch = stretches.rfind(|stretch| stretch.from <= step);
        Some(stretch.map_or(Step(planned), |stretch| stretch.last))
    }

    pub(super) fn fit_now(&self, deadline: &Deadline, step_seconds: f64) -> Option<Fit> {
        let forecast = self.forecast(&self.journal.placement, self.committed, step_seconds)?;
        self.fit(deadline, forecast)
    }

    pub(super) fn fit(&self, deadline: &Deadline, forecast: Forecast) -> Option<Fit> {
        let last = self.last_step_from(forecast.from)?;
        let share = self.plan?.schedule.share_after(forecast.from);
        let frozen_steps = self.recipe.training.warm_start.frozen_steps;
        let n_fewest = (FEWEST_STEPS * share).ceil().max(1.0) as u64;
        let earliest = forecast.from.0.max(frozen_steps).saturating_add(n_fewest);

        // The margin covers a late loss of a machine, and an ending that takes longer than expected.
        let whole = deadline.at.since(deadline.set_at).as_secs_f64();
        let margin = (MARGIN_SHARE * whole).min(LONGEST_MARGIN)
            + self.recipe.run.heartbeat_timeout.as_secs_f64()
            + forecast.step
            + f64::midpoint(forecast.evaluation, forecast.saving);

        Some(Fit {
            forecast,
            left: deadline.at.since(self.time_of_day).as_secs_f64(),
            margin,
            last,
            earliest: Step(earliest).min(last),
        })
    }

    pub(super) fn forecast(&self, placement: &Placement, from: Step, step_seconds: f64) -> Option<Forecast> {
        let steps_per_epoch = self.plan?.sampler.steps_per_epoch();
        let saving = self.journal.newest_checkpoint().map(|report| report.cost);
        let saving = saving.map_or(Duration::ZERO, |cost| cost.stall.saturating_add(cost.writing));

        Some(Forecast {
            from,
            step: step_seconds,
            evaluation: self.evaluation_seconds(placement),
            evaluate_every: self.recipe.run.evaluate_every.saturating_mul(steps_per_epoch),
            // It is read again to verify it.
            saving: 2.0 * saving.as_secs_f64(),
        })
    }

    /// Expects an evaluation to take as long as the last one, or longer on fewer devices.
    fn evaluation_seconds(&self, placement: &Placement) -> f64 {
        let Some(line) = self.evaluations.last() else {
            return 0.0;
        };

        let mut spans = self.journal.ledger.spans.iter();
        let span = spans.rfind(|span| span.generation == line.generation);
        let then = span.map_or(&self.journal.placement, |span| &span.placement);
        line.seconds * (then.devices.len() as f64 / placement.devices.len().max(1) as f64).max(1.0)
    }
}
