//! When a run measures its features, evaluates its encoder and saves its state.
//!
//! The calendar is a pure function of recipe and plan, so a verdict depends neither on the device nor on a clock. A trainer adds only
//! the checkpoints that its clock asks for.

use super::{Recipe, TrainingPlan, automatic};
use crate::{Step, counted};

/// A run is measured about so many times, so that a collapse costs about a twentieth of it.
pub(super) const N_MEASUREMENTS: u64 = 20;
/// Further measurements are free if the run trains on so many images for each measured one. That holds on GPUs too, where decoding
/// the measured images takes longer than computing their features.
const TRAINED_PER_MEASURED: u64 = 256;
/// Measurements within an epoch are at least so many steps apart.
const LEAST_MEASURED_STEPS: u64 = 10;
/// The rank of fewer images would look like a collapse.
const LEAST_MEASURED_IMAGES: u64 = 8;
/// A distillation is compared with its teacher in one of so many measurements, because that takes more images.
const MEASUREMENTS_PER_COMPARISON: u64 = 5;
/// If a deadline makes a run so short that `run.evaluate_every` would hardly ever pass, it is evaluated after equal parts of its
/// schedule instead. No later stretch can skip those.
const EVALUATED_PARTS: u64 = 3;
/// A shorter stretch only winds the run down, and has no time to spare.
const FEWEST_STEPS: u64 = 40;

#[derive(Clone, Copy, Debug)]
pub struct Calendar<'a> {
    recipe: &'a Recipe,
    plan: &'a TrainingPlan,
}

/// Why a step gets a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Saving {
    /// `run.keep_every` keeps it, so no later one can stand in for it.
    Kept,
    Regular,
}

/// Something that recurs `n_times` in `n_steps`, as evenly as whole steps allow.
#[derive(Clone, Copy, Debug)]
struct Rhythm {
    n_times: u64,
    n_steps: u64,
}

impl<'a> Calendar<'a> {
    pub fn new(recipe: &'a Recipe, plan: &'a TrainingPlan) -> Self {
        Self { recipe, plan }
    }

    /// Whether the features of the state at `step` are measured. Those of the first and the last state always are.
    pub fn measures(self, step: Step) -> bool {
        self.is_measured() && (self.is_first_or_last(step) || self.measurements(step).is_due(step))
    }

    /// Whether the measurement at `step` also compares a distillation with its teacher.
    pub fn compares(self, step: Step) -> bool {
        let number = self.measurements(step).count(step);
        self.measures(step)
            && (self.is_first_or_last(step) || number.is_multiple_of(self.measurements_per_comparison()))
    }

    /// Whether the encoders are evaluated at `step`, which includes the first and the last state. A linear head has nothing to show
    /// before its first step.
    pub fn evaluates(self, step: Step) -> bool {
        let is_wanted = self.recipe.run.evaluates() || self.recipe.has_online_probe();
        let has_result = step.0 > 0 || self.recipe.training.linear.is_none();
        is_wanted && has_result && (self.is_first_or_last(step) || self.is_evaluation_due(step))
    }

    /// Returns why the state after `step` is saved, if it is. A measured state is saved so that a healthy one remains after a
    /// collapse, and an evaluated one so that `--best` can choose it.
    pub fn saves(self, step: Step) -> Option<Saving> {
        let run = &self.recipe.run;
        if run.keeps_epoch_at(step, self.per_epoch()) {
            return Some(Saving::Kept);
        }

        let is_asked_for = run.checkpoint_every > 0 && step.0.is_multiple_of(run.checkpoint_every);
        let is_usual = self.ends_epoch(step) && self.spread_over_run(step).is_due(step);
        (is_asked_for || is_usual || self.measures(step) || self.evaluates(step)).then_some(Saving::Regular)
    }

    pub fn ends_epoch(self, step: Step) -> bool {
        step.0.is_multiple_of(self.per_epoch())
    }

    /// Returns the number of measurements after the first.
    pub fn n_measurements(self) -> u64 {
        if !self.is_measured() {
            return 0;
        }
        let last = self.last();
        1 + self.measurements(last).count(Step(last.0.saturating_sub(1)))
    }

    /// Returns how many of these compare a distillation with its teacher.
    pub fn n_comparisons(self) -> u64 {
        self.n_measurements().div_ceil(self.measurements_per_comparison())
    }

    /// Returns the number of evaluations after the first, if the run has any.
    pub fn n_evaluations(self) -> u64 {
        1 + self.n_evaluations_between(Step(1), self.last())
    }

    /// Returns the number of evaluations from `from` on, before the last step, if the run is stretched to end at `last`.
    pub fn n_evaluations_between(self, from: Step, last: Step) -> u64 {
        if self.is_evaluated_by_parts(from, last) {
            let unit = self.unit_of_parts(last);
            let last_chance = Step(from.0.saturating_sub(1) / unit * unit);
            return self.n_parts() - 1 - self.part_at(last_chance);
        }

        let n_before = |step: Step| step.0.saturating_sub(1) / self.evaluation_interval();
        n_before(last).saturating_sub(n_before(from))
    }

    /// Says how often the run saves its state if the user asks for nothing more.
    pub fn describe_checkpoints(self) -> String {
        let mut rhythms = vec![Rhythm::every(self.spread_over_run(self.last()).n_steps)];
        rhythms.extend(self.is_measured().then(|| self.measurements(self.last())));
        let most_frequent = rhythms.into_iter().min_by_key(|one| one.n_steps / one.n_times);
        let Rhythm { n_times, n_steps } = most_frequent.expect("there is at least one rhythm");

        match n_steps / self.per_epoch() {
            _ if n_times > 1 => format!("a checkpoint about every {}", counted(n_steps / n_times, "step")),
            1 => "a checkpoint per epoch".to_owned(),
            n => format!("a checkpoint every {n} epochs (more if they take long)"),
        }
    }

    fn is_first_or_last(self, step: Step) -> bool {
        step.0 == 0 || step == self.last()
    }

    fn last(self) -> Step {
        Step(self.plan.schedule.total_steps)
    }

    fn per_epoch(self) -> u64 {
        self.plan.sampler.steps_per_epoch().max(1)
    }

    fn n_measured_images(self) -> u64 {
        let wanted = self.recipe.run.measured_images;
        self.plan.sampler.n_samples.min(wanted.into())
    }

    fn is_measured(self) -> bool {
        self.n_measured_images() >= LEAST_MEASURED_IMAGES && self.recipe.training.linear.is_none()
    }

    fn measurements_per_comparison(self) -> u64 {
        match self.recipe.run.measure_every {
            0 => MEASUREMENTS_PER_COMPARISON,
            _ => 1,
        }
    }

    /// Returns the rhythm of the measurements around `step`.
    fn measurements(self, step: Step) -> Rhythm {
        let asked_for = self.recipe.run.measure_every;
        if asked_for > 0 {
            return Rhythm::every(asked_for.saturating_mul(self.per_epoch()));
        }

        let n_trained = TRAINED_PER_MEASURED * self.n_measured_images();
        let n_free_epochs = n_trained.div_ceil(self.plan.sampler.n_samples.max(1)).max(1);
        let spread = self.spread_over_run(step);
        Rhythm {
            n_steps: spread.n_steps.min(n_free_epochs.saturating_mul(self.per_epoch())),
            ..spread
        }
    }

    /// Returns the rhythm that recurs about [`N_MEASUREMENTS`] times in a run of the length that applied before `step`. It falls on the
    /// ends of epochs, and divides each epoch if they are too few.
    fn spread_over_run(self, step: Step) -> Rhythm {
        let per_epoch = self.per_epoch();
        let last = self.plan.schedule.last_step_at(Step(step.0.saturating_sub(1)));
        let n_epochs_apart = last.0.max(1) as f64 / per_epoch as f64 / N_MEASUREMENTS as f64;

        let n_times = n_epochs_apart.recip().round() as u64;
        Rhythm {
            n_times: n_times.min(per_epoch / LEAST_MEASURED_STEPS).max(1),
            n_steps: (n_epochs_apart.round() as u64).max(1).saturating_mul(per_epoch),
        }
    }

    /// In steps.
    fn evaluation_interval(self) -> u64 {
        let run = &self.recipe.run;
        let n_epochs = if self.recipe.has_online_probe() && !run.evaluates() {
            run.online_probe_every
        } else {
            run.evaluate_every
        };
        n_epochs.saturating_mul(self.per_epoch()).max(1)
    }

    fn is_evaluation_due(self, step: Step) -> bool {
        let stretch = self.plan.schedule.stretches_at(Step(step.0 - 1)).next();
        let Some(stretch) = stretch.filter(|stretch| self.is_evaluated_by_parts(stretch.from, stretch.last))
        else {
            return step.0.is_multiple_of(self.evaluation_interval());
        };

        let unit = self.unit_of_parts(stretch.last);
        step.0.is_multiple_of(unit) && self.part_at(step) > self.part_at(Step(step.0 - unit))
    }

    fn is_evaluated_by_parts(self, from: Step, last: Step) -> bool {
        last.0.div_ceil(self.evaluation_interval()) < self.n_parts()
            && last.0.saturating_sub(from.0) >= FEWEST_STEPS
    }

    fn n_parts(self) -> u64 {
        // Whoever has asked for nothing on the way gets nothing, but an automatic interval rests on a guess.
        let fewest = 1 + u64::from(self.recipe.name == automatic::NAME);
        let n_planned = self.plan.schedule.planned_steps();
        n_planned
            .div_ceil(self.evaluation_interval())
            .clamp(fewest, EVALUATED_PARTS)
    }

    /// A part ends at a multiple of so many steps.
    fn unit_of_parts(self, last: Step) -> u64 {
        if last.0 / self.n_parts() >= self.per_epoch() {
            self.per_epoch()
        } else {
            1
        }
    }

    fn part_at(self, step: Step) -> u64 {
        let done = 1.0 - self.plan.schedule.share_after(step);
        ((done * self.n_parts() as f64) as u64).min(self.n_parts() - 1)
    }
}

impl Rhythm {
    fn every(n_steps: u64) -> Self {
        Self { n_times: 1, n_steps }
    }

    /// Returns how often it has recurred up to and including `step`.
    fn count(self, step: Step) -> u64 {
        (u128::from(step.0) * u128::from(self.n_times) / u128::from(self.n_steps)) as u64
    }

    fn is_due(self, step: Step) -> bool {
        self.count(step) > self.count(Step(step.0.saturating_sub(1)))
    }
}

#[cfg(test)]
mod tests;
