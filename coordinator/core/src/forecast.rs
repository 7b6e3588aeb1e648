//! How long the rest of a run takes, and at which step it must end to meet a deadline.

use std::time::Duration;

use m2t_common::Step;

/// No run has more steps.
const MOST_STEPS: u64 = 1 << 40;

/// The costs of a run from one step on, in seconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Forecast {
    pub(crate) from: Step,
    /// Without evaluations.
    pub(crate) step: f64,
    pub(crate) evaluation: f64,
    /// Steps between two evaluations.
    pub(crate) evaluate_every: u64,
    /// Writing and verifying the last checkpoint.
    pub(crate) saving: f64,
}

impl Forecast {
    /// Returns the seconds until a run with this last step is evaluated and saved.
    pub(crate) fn seconds_to(&self, last: Step) -> f64 {
        let n_before = |step: Step| step.0.saturating_sub(1) / self.evaluate_every.max(1);
        let n_evaluations = n_before(last).saturating_sub(n_before(self.from)) + 1;
        let n_steps = last.0.saturating_sub(self.from.0);
        n_steps as f64 * self.step + n_evaluations as f64 * self.evaluation + self.saving
    }

    /// Returns the latest last step that takes at most `seconds`; `from` if there is none.
    pub(crate) fn last_within(&self, seconds: f64) -> Step {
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
pub(crate) fn duration_of(seconds: f64) -> Duration {
    Duration::try_from_secs_f64(seconds.max(0.0)).unwrap_or(Duration::MAX)
}

/// Consecutive steps of one generation.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct StepWindow {
    pub(crate) n_steps: u64,
    /// The devices' own account leaves out what they measure between steps.
    pub(crate) reported_seconds: f64,
    /// The coordinator's account is too short if reports have waited for it.
    pub(crate) observed_seconds: f64,
}

/// When a window is long enough.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WindowLength {
    /// Of the time or of the steps that are left.
    share: f64,
    most_seconds: f64,
    fewest_steps: u64,
}

impl WindowLength {
    /// While the speed of a placement is not measured.
    pub(crate) const FIRST: Self = Self {
        share: 0.02,
        most_seconds: 30.0,
        fewest_steps: 3,
    };
    pub(crate) const USUAL: Self = Self {
        share: 0.1,
        most_seconds: f64::INFINITY,
        fewest_steps: 10,
    };
}

impl StepWindow {
    pub(crate) fn seconds(&self) -> f64 {
        self.reported_seconds.max(self.observed_seconds)
    }

    /// `left` is the time until the deadline, and `n_left` the number of steps until the last one.
    pub(crate) fn has_reached(&self, length: WindowLength, left: Duration, n_left: u64) -> bool {
        let share = (self.seconds() / left.as_secs_f64()).max(self.n_steps as f64 / n_left as f64);
        let is_long = share >= length.share || self.seconds() >= length.most_seconds;

        // Near the end, more steps would leave no time to act on them.
        let is_urgent = share >= 0.5 && self.n_steps >= WindowLength::FIRST.fewest_steps;
        (is_long && self.n_steps >= length.fewest_steps) || is_urgent
    }
}
