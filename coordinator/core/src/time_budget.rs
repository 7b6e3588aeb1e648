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

use m2t_common::protocol::operator_command::{CommandAccepted, CommandRefused};
use m2t_common::records::journal::JournalState;
use m2t_common::records::ledger::Deadline;
use m2t_common::{Generation, Placement, Step, Timestamp};

use crate::forecast::{Forecast, StepWindow, WindowLength, duration_of};
use crate::{Core, JournalRecord, Notice, RunFailure};

/// No step takes more of the schedule than one of so many, even if the run then ends late.
const FEWEST_STEPS: f64 = 30.0;
/// Until its speed is known, a run has at least so many steps left, so that measuring uses up little of its schedule.
const UNMEASURED_STEPS: u64 = 10_000;
/// The margin has this share of the whole time, up to so many seconds.
const MARGIN_SHARE: f64 = 0.02;
const LONGEST_MARGIN: f64 = 600.0;
/// An error is worth a drain from this share of the time left on.
const TOLERANCE: f64 = 0.2;
/// Speeds that differ by less than this share may be noise, and are averaged.
const NOISE: f64 = 0.4;

#[derive(Debug, Default)]
pub(crate) struct TimeBudget {
    /// Seconds per step of the newest placement; `None` until this coordinator has measured any.
    step_seconds: Option<f64>,
    /// Whether a window has ended since the placement or the deadline changed.
    is_measured: bool,
    window: StepWindow,
    seen: Option<SeenStep>,
    news: Option<NewDeadline>,
    /// Whether the group is to drain for another last step.
    pub(crate) is_off_schedule: bool,
    /// Why the run ends once its state is saved.
    pub(crate) refusal: Option<RunFailure>,
}

/// The newest step with metrics.
#[derive(Clone, Copy, Debug)]
struct SeenStep {
    generation: Generation,
    step: Step,
    at: Timestamp,
}

/// Where a deadline came from, until the first window after it ends.
#[derive(Debug)]
enum NewDeadline {
    /// It may still be refused, and `before` then applies again.
    Option {
        before: Option<Deadline>,
    },
    Command,
}

/// How a run fits its deadline. Times are in seconds.
#[derive(Clone, Copy, Debug)]
struct Fit {
    forecast: Forecast,
    left: f64,
    margin: f64,
    /// The last step as it is, and the earliest that it may become.
    last: Step,
    earliest: Step,
}

impl Fit {
    /// Returns the last step that meets the deadline best, if that moves the end by more than half the margin and by more than
    /// this share of the time left.
    fn better_last(&self, tolerance: f64) -> Option<Step> {
        let forecast = &self.forecast;
        let best = forecast.last_within(self.left - self.margin).max(self.earliest);
        let shift = (forecast.seconds_to(best) - forecast.seconds_to(self.last)).abs();

        let is_worthwhile = shift > (self.margin / 2.0).max(tolerance * self.left);
        (is_worthwhile && forecast.from < self.last).then_some(best)
    }

    /// Returns the time that the run should be given from now on, if it cannot meet its deadline.
    fn time_needed(&self) -> Option<Duration> {
        let least = self.forecast.seconds_to(self.earliest);
        // Whoever gives just this time should not be refused again.
        let advised = 1.2 * least + self.margin;
        (least + self.margin / 2.0 > self.left).then(|| duration_of(advised.ceil()))
    }
}

/// Returns the deadline of the coordinator's options, unless the run has had it already.
pub(crate) fn new_deadline<'a>(journal: &JournalState, given: Option<&'a Deadline>) -> Option<&'a Deadline> {
    let given = given?;
    let Some(known) = &journal.deadline else {
        return Some(given);
    };

    let has_expired_unused = known.at <= given.set_at && journal.generation == Generation(0);
    (known.option != given.option || has_expired_unused).then_some(given)
}

impl Core {
    /// Journals the deadline of the coordinator's options, and announces the one that applies.
    pub(crate) fn begin_time_budget(&mut self) {
        if let Some(given) = new_deadline(&self.journal, self.settings.deadline.as_ref()).cloned() {
            let before = self.journal.deadline.clone();
            self.budget.news = Some(NewDeadline::Option { before });
            self.persist(JournalRecord::Deadline {
                deadline: Some(given),
            });
        }

        let Some(deadline) = &self.journal.deadline else {
            return;
        };
        let left = deadline.at.since(self.wall_now());
        if !left.is_zero() {
            self.notify(Notice::Timed { left });
        } else if self.budget.news.is_none() {
            self.notify(Notice::PastDeadline);
        }
    }

    /// Whether the deadline of the coordinator's options is new, and has not passed its check.
    pub fn may_refuse_deadline(&self) -> bool {
        let is_unchecked = matches!(self.budget.news, Some(NewDeadline::Option { .. }));
        // It is new to the journal before the first input, and again once it is refused.
        is_unchecked || new_deadline(&self.journal, self.settings.deadline.as_ref()).is_some()
    }

    pub(crate) fn validate_deadline(&self, within: Duration) -> Result<CommandAccepted, CommandRefused> {
        let step_seconds = self.budget.step_seconds;
        let step_seconds = step_seconds.or(self.progress.speed.seconds_per_step());
        let fit = step_seconds.and_then(|seconds| self.fit_now(&self.deadline_in(within), seconds));

        match fit.and_then(|fit| fit.time_needed()) {
            Some(needed) => Err(CommandRefused::TooLittleTime { needed }),
            None => Ok(CommandAccepted::Deadline { within }),
        }
    }

    pub(crate) fn deadline_in(&self, within: Duration) -> Deadline {
        let known = self.journal.deadline.as_ref();
        Deadline {
            at: self.wall_now().after(within),
            set_at: self.wall_now(),
            option: known.and_then(|known| known.option.clone()),
        }
    }

    pub(crate) fn deadline_changed(&mut self) {
        self.budget.news = Some(NewDeadline::Command);
        self.budget.is_measured = false;
    }

    /// At the end of a window, decides whether the run needs another length, or cannot meet a new deadline at all.
    pub(crate) fn settle_time_budget(&mut self) {
        let Some(measured) = self.measure_step() else {
            return;
        };
        let step_seconds = match self.budget.step_seconds {
            Some(known) if self.budget.is_measured && (measured - known).abs() < NOISE * known => {
                known.midpoint(measured)
            }
            _ => measured,
        };
        self.budget.step_seconds = Some(step_seconds);
        self.budget.is_measured = true;

        let Some(deadline) = self.journal.deadline.clone() else {
            return;
        };
        let Some(fit) = self.fit_now(&deadline, step_seconds) else {
            return;
        };

        let news = self.budget.news.take();
        let tolerance = if news.is_some() { 0.0 } else { TOLERANCE };
        self.budget.is_off_schedule = fit.better_last(tolerance).is_some();

        if let Some(NewDeadline::Option { before }) = news
            && let Some(needed) = fit.time_needed()
        {
            let spent = self.wall_now().since(deadline.set_at);
            self.budget.refusal = Some(RunFailure::TooLittleTime {
                given: deadline.at.since(deadline.set_at),
                needed: needed.saturating_add(spent),
            });
            self.regroup.stopping = true;
            self.persist(JournalRecord::Deadline { deadline: before });
        }
    }

    /// Adds the newest steps to the window. If that ends it, returns its seconds per step.
    fn measure_step(&mut self) -> Option<f64> {
        let left = self.journal.deadline.as_ref()?.at.since(self.wall_now());
        let latest = self.progress.latest.as_ref()?;
        let now = SeenStep {
            generation: latest.generation,
            step: latest.report.step,
            at: self.out.now,
        };
        let is_seen = |seen: SeenStep| (seen.generation, seen.step) == (now.generation, now.step);
        if now.generation != self.journal.generation || self.budget.seen.is_some_and(is_seen) {
            return None;
        }

        // The first step of a generation is slow, and only begins the window.
        let before = self.budget.seen.replace(now);
        let Some(before) = before.filter(|before| before.generation == now.generation) else {
            self.budget.window = StepWindow::default();
            return None;
        };

        let evaluation = self.evaluations.lines.last();
        let evaluation = evaluation.filter(|line| (before.step..now.step).contains(&line.step));
        let evaluating = evaluation.map_or(0.0, |line| line.seconds);
        let n_steps = now.step.0.saturating_sub(before.step.0);
        let window = &mut self.budget.window;
        window.n_steps += n_steps;
        window.reported_seconds +=
            n_steps as f64 * (latest.report.duration.as_secs_f64() - evaluating).max(0.0);
        window.observed_seconds += (now.at.since(before.at).as_secs_f64() - evaluating).max(0.0);

        let length = if self.budget.is_measured {
            WindowLength::USUAL
        } else {
            WindowLength::FIRST
        };
        let n_left = latest.total_steps.saturating_sub(now.step.0);
        if !window.has_reached(length, left, n_left) {
            return None;
        }

        let window = std::mem::take(window);
        Some(window.seconds() / window.n_steps as f64)
    }

    /// Returns the last step for a generation that is about to form, if it differs from that of the steps before `start`.
    pub(crate) fn retime(&mut self, placement: &Placement, start: Step) -> Option<Step> {
        self.budget.is_off_schedule = false;
        if *placement != self.journal.placement {
            let gain = self.gain(placement, &self.journal.slowdowns);
            self.budget.step_seconds = self.budget.step_seconds.map(|seconds| seconds / gain);
            self.budget.is_measured = false;
        }

        let last = self.last_step_from(start)?;
        let planned = Step(self.progress.plan.as_ref()?.schedule.planned_steps());
        if start >= last || self.regroup.stopping || self.journal.halts_training() {
            return None;
        }
        let Some(deadline) = &self.journal.deadline else {
            // The only deadline was refused.
            return (last != planned && start < planned).then_some(planned);
        };
        let Some(step_seconds) = self.budget.step_seconds else {
            let unmeasured = Step(start.0.saturating_add(UNMEASURED_STEPS));
            return (last == planned && last < unmeasured).then_some(unmeasured);
        };

        let fit = self.fit(deadline, self.forecast(placement, start, step_seconds)?)?;
        let better = fit.better_last(0.0)?;
        let seconds = fit.forecast.seconds_to(better);
        self.notify(Notice::Retimed {
            last: better,
            step_time: duration_of(step_seconds),
            late_by: duration_of(seconds - fit.left),
        });
        Some(better)
    }

    /// Returns how long a group with a deadline still trains, with the changes that are to come.
    pub(crate) fn timed_remaining(&self) -> Option<Duration> {
        self.phase.group()?;
        let deadline = self.journal.deadline.as_ref()?;
        let Some(step_seconds) = self.budget.step_seconds else {
            return Some(deadline.at.since(self.wall_now()));
        };

        let fit = self.fit_now(deadline, step_seconds)?;
        let last = fit.better_last(0.0).unwrap_or(fit.last);
        Some(duration_of(fit.forecast.seconds_to(last)))
    }

    /// Makes the plan follow the journal's stretches.
    pub(crate) fn follow_stretches(&mut self) {
        if let Some(plan) = &mut self.progress.plan {
            *plan = plan.stretched(&self.journal.stretches);
        }
    }

    /// Returns the last step that applied when the run was at `step`.
    fn last_step_from(&self, step: Step) -> Option<Step> {
        let planned = self.progress.plan.as_ref()?.schedule.planned_steps();
        let mut stretches = self.journal.stretches.iter();
        let stretch = stretches.rfind(|stretch| stretch.from <= step);
        Some(stretch.map_or(Step(planned), |stretch| stretch.last))
    }

    fn fit_now(&self, deadline: &Deadline, step_seconds: f64) -> Option<Fit> {
        let forecast = self.forecast(&self.journal.placement, self.progress.committed, step_seconds)?;
        self.fit(deadline, forecast)
    }

    fn fit(&self, deadline: &Deadline, forecast: Forecast) -> Option<Fit> {
        let last = self.last_step_from(forecast.from)?;
        let share = self.progress.plan.as_ref()?.schedule.share_after(forecast.from);
        let frozen_steps = self.settings.recipe.training.warm_start.frozen_steps;
        let n_fewest = (FEWEST_STEPS * share).ceil().max(1.0) as u64;
        let earliest = forecast.from.0.max(frozen_steps).saturating_add(n_fewest);

        // The margin covers a late loss of a machine, and an ending that takes longer than expected.
        let whole = deadline.at.since(deadline.set_at).as_secs_f64();
        let margin = (MARGIN_SHARE * whole).min(LONGEST_MARGIN)
            + self.settings.heartbeat_timeout().as_secs_f64()
            + forecast.step
            + f64::midpoint(forecast.evaluation, forecast.saving);

        Some(Fit {
            forecast,
            left: deadline.at.since(self.wall_now()).as_secs_f64(),
            margin,
            last,
            earliest: Step(earliest).min(last),
        })
    }

    fn forecast(&self, placement: &Placement, from: Step, step_seconds: f64) -> Option<Forecast> {
        let steps_per_epoch = self.progress.plan.as_ref()?.sampler.steps_per_epoch();
        let saving = self.journal.newest_checkpoint().map(|report| report.cost);
        let saving = saving.map_or(Duration::ZERO, |cost| cost.stall.saturating_add(cost.writing));

        Some(Forecast {
            from,
            step: step_seconds,
            evaluation: self.evaluation_seconds(placement),
            evaluate_every: self
                .settings
                .recipe
                .run
                .evaluate_every
                .saturating_mul(steps_per_epoch),
            // It is read again to verify it.
            saving: 2.0 * saving.as_secs_f64(),
        })
    }

    /// Expects an evaluation to take as long as the last one, or longer on fewer devices.
    fn evaluation_seconds(&self, placement: &Placement) -> f64 {
        let Some(line) = self.evaluations.lines.last() else {
            return 0.0;
        };

        let mut spans = self.journal.ledger.spans.iter();
        let span = spans.rfind(|span| span.generation == line.generation);
        let then = span.map_or(&self.journal.placement, |span| &span.placement);
        line.seconds * (then.devices.len() as f64 / placement.devices.len().max(1) as f64).max(1.0)
    }

    fn wall_now(&self) -> Timestamp {
        self.out.wall_time(self.out.now)
    }
}
