//! Learning rate and both momenta as pure functions of the step.
//!
//! T is the total number of steps, W the number of warm-up steps, i the step about to be taken (from 0), and
//! L the peak learning rate. The formulas are those of the published implementation of "Momentum² Teacher"
//! (arXiv 2101.07525).
//!
//! A run with a deadline keeps the schedule of its recipe, and moves through it at another pace: after each [`Stretch`], a
//! step advances i by more or less than 1. So no rate jumps, and the last step ends at T.

use std::f64::consts::PI;

use serde::{Deserialize, Serialize};

use crate::ids::Step;

/// Shape of the learning rate over the run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LearningRateSchedule {
    /// Linear from 1e-6 to L during the warm-up, then half a cosine to 0. As published.
    WarmupCosine,
    /// Half a cosine from L to 0, without warm-up.
    Cosine,
    /// L, multiplied by 0.1 at each milestone.
    Multistep,
}

/// The length of a run, its position at each step, and the rates there.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Schedule {
    /// The last step: T, unless the schedule is stretched.
    pub total_steps: u64,
    /// W; used only by [`LearningRateSchedule::WarmupCosine`].
    pub warmup_steps: u64,
    #[serde(rename = "course")]
    pub shape: LearningRateSchedule,
    /// L = lr256 · B / 256.
    pub peak_learning_rate: f64,
    /// The rate at the end of a cosine, as a share of L.
    #[serde(default, skip_serializing_if = "super::is_default")]
    pub final_share: f64,
    /// Steps at which the multistep schedule multiplies the rate by 0.1, ascending.
    pub milestones: Vec<u64>,
    /// m₀, the initial momentum of the teacher's parameters.
    pub parameter_momentum: f64,
    /// m(T), which that momentum reaches along half a cosine.
    #[serde(default = "one", skip_serializing_if = "is_one")]
    pub final_parameter_momentum: f64,
    /// α₀, the initial weight of the batch in the teacher's statistics.
    #[serde(default = "one", skip_serializing_if = "is_one")]
    pub statistics_momentum: f64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stretching: Option<Stretching>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stretching {
    /// The length that the recipe names.
    planned_steps: u64,
    /// Oldest first.
    stretches: Vec<Stretch>,
}

/// Spreads what is left of a schedule at step `from` over the steps up to `last`, which may be more or fewer than before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stretch {
    pub from: Step,
    pub last: Step,
    /// Whether the schedule first returns to where a run of `last` steps is at `from`. An extension by time begins so.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reopens: bool,
    /// T, if it is not the recipe's length. A shortened branch ends its parent's schedule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub planned: Option<Step>,
}

impl Stretch {
    /// Until its speed is known, a run has so many steps left, so that measuring uses up little of its schedule.
    pub const PROVISIONAL_STEPS: u64 = 1_000_000;

    pub fn new(from: Step, last: Step) -> Self {
        Self {
            from,
            last,
            reopens: false,
            planned: None,
        }
    }

    pub fn provisional(from: Step) -> Self {
        Self::new(from, Step(from.0.saturating_add(Self::PROVISIONAL_STEPS)))
    }

    pub fn is_provisional(self) -> bool {
        // A stored run may have begun with 10,000 steps.
        self == Self::provisional(self.from) || self == Self::new(Step(0), Step(10_000))
    }
}

/// The published m(T) and α₀. Stored plans leave them out.
pub(crate) fn one() -> f64 {
    1.0
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde asks so")]
pub(crate) fn is_one(value: &f64) -> bool {
    value.to_bits() == one().to_bits()
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Rates {
    /// lr(i), which the optimizer uses in step i.
    pub learning_rate: f64,
    /// m(i). The update of the teacher in step i uses m(i+1): see [`Schedule::teacher_momentum`].
    pub parameter_momentum: f64,
    /// α(i), the weight of the batch in the teacher's running statistics. It falls from 1 to 0.
    pub statistics_momentum: f64,
}

/// Learning rate at which the published warm-up starts.
const WARMUP_FLOOR: f64 = 1e-6;

impl Schedule {
    /// Returns the recipe's schedule with these stretches, oldest first, in place of any others.
    #[must_use]
    pub fn stretched(&self, stretches: &[Stretch]) -> Self {
        let planned_steps = self
            .stretching
            .as_ref()
            .map_or(self.total_steps, |own| own.planned_steps);
        let stretching = Stretching {
            planned_steps,
            stretches: stretches.to_vec(),
        };
        Self {
            total_steps: stretches.last().map_or(planned_steps, |stretch| stretch.last.0),
            stretching: (!stretches.is_empty()).then_some(stretching),
            ..self.clone()
        }
    }

    /// Returns T, the length that the recipe or a stretch names.
    pub fn planned_steps(&self) -> u64 {
        let Some(stretching) = &self.stretching else {
            return self.total_steps;
        };
        let of_parent = stretching.stretches.iter().find_map(|stretch| stretch.planned);
        of_parent.map_or(stretching.planned_steps, |last| last.0)
    }

    /// Returns the share of the schedule that lies after `step`, 0 to 1.
    pub fn share_after(&self, step: Step) -> f64 {
        (1.0 - self.position(step.0) / self.planned_steps().max(1) as f64).max(0.0)
    }

    /// Whether nothing of the schedule is left at `step`, apart from rounding.
    pub fn is_spent_at(&self, step: Step) -> bool {
        self.share_after(step) < 1e-13
    }

    /// Returns the stretches that had begun when the run was at `step`, newest first.
    pub fn stretches_at(&self, step: Step) -> impl Iterator<Item = Stretch> {
        let all = self.stretching.iter().flat_map(|all| &all.stretches);
        all.rev().copied().filter(move |stretch| stretch.from <= step)
    }

    /// Returns the last step that applied when the run was at `step`.
    pub fn last_step_at(&self, step: Step) -> Step {
        self.stretches_at(step)
            .next()
            .map_or(Step(self.planned_steps()), |stretch| stretch.last)
    }

    pub fn at(&self, step: Step) -> Rates {
        Rates {
            learning_rate: self.learning_rate(step.0),
            parameter_momentum: self.momentum_of_parameters(step.0),
            statistics_momentum: self.weight_of_batch(step.0),
        }
    }

    /// Returns m(i+1), with which the teacher follows the student in the commit of step i.
    pub fn teacher_momentum(&self, step: Step) -> f64 {
        self.momentum_of_parameters(step.0 + 1)
    }

    /// Returns i for a step of the run.
    fn position(&self, step: u64) -> f64 {
        let stretches = self.stretching.iter().flat_map(|all| &all.stretches);
        let mut from = 0;
        let mut position = 0.0;
        let mut pace = 1.0;

        for stretch in stretches.take_while(|stretch| stretch.from.0 < step) {
            position += pace * stretch.from.0.saturating_sub(from) as f64;
            from = stretch.from.0;
            if stretch.reopens {
                position = self.planned_steps() as f64 * from as f64 / stretch.last.0.max(1) as f64;
            }

            let n_steps = stretch.last.0.saturating_sub(from).max(1);
            pace = (self.planned_steps() as f64 - position) / n_steps as f64;
        }
        position + pace * (step - from) as f64
    }

    fn momentum_of_parameters(&self, step: u64) -> f64 {
        let last = self.final_parameter_momentum;
        let angle = half_turn(self.position(step), self.planned_steps());
        last - (last - self.parameter_momentum) * (angle.cos() + 1.0) / 2.0
    }

    /// The history begins without any image, so the first steps average their batches until that gives a batch less
    /// weight than α₀.
    fn weight_of_batch(&self, step: u64) -> f64 {
        let average = 1.0 / (step as f64 + 1.0);
        let angle = half_turn(self.position(step), self.planned_steps());
        self.statistics_momentum.max(average) * (angle.cos() + 1.0) / 2.0
    }

    fn learning_rate(&self, step: u64) -> f64 {
        let peak = self.peak_learning_rate;
        let total = self.planned_steps();
        let warmup = self.warmup_steps as f64;
        let i = self.position(step);
        let last = peak * self.final_share;
        let cosine = |angle: f64| last + (peak - last) * (1.0 + angle.cos()) / 2.0;

        match self.shape {
            LearningRateSchedule::WarmupCosine if warmup > 0.0 && i <= warmup => {
                (peak - WARMUP_FLOOR) * i / warmup + WARMUP_FLOOR
            }
            LearningRateSchedule::WarmupCosine => {
                cosine(half_turn(i - warmup, total.saturating_sub(self.warmup_steps)))
            }
            LearningRateSchedule::Cosine => cosine(half_turn(i, total)),
            LearningRateSchedule::Multistep => {
                let passed = self.milestones.iter().filter(|&&at| at as f64 <= i).count();
                peak * 0.1f64.powi(i32::try_from(passed).unwrap_or(i32::MAX))
            }
        }
    }
}

/// Returns π · i / n, the angle of a half cosine after `i` of `n` steps.
fn half_turn(i: f64, n: u64) -> f64 {
    PI * i / n.max(1) as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    fn schedule(course: LearningRateSchedule) -> Schedule {
        Schedule {
            total_steps: 100,
            warmup_steps: 10,
            shape: course,
            peak_learning_rate: 0.2,
            final_share: 0.0,
            milestones: vec![60, 80],
            parameter_momentum: 0.99,
            final_parameter_momentum: 1.0,
            statistics_momentum: 1.0,
            stretching: None,
        }
    }

    #[test]
    fn a_stretched_schedule_passes_the_same_rates_at_other_steps() {
        use LearningRateSchedule::{Cosine, Multistep, WarmupCosine};
        // Half the pace from step 4, and four times the pace from step 56, which stands for step 30.
        let stretches = [(4, 196), (56, 91)].map(|(from, last)| Stretch::new(Step(from), Step(last)));

        for course in [WarmupCosine, Cosine, Multistep] {
            let planned = schedule(course);
            let stretched = planned.stretched(&stretches);
            for (step, planned_step) in [(3, 3), (4, 4), (6, 5), (56, 30), (57, 32), (71, 60), (91, 100)] {
                assert_eq!(stretched.at(Step(step)), planned.at(Step(planned_step)), "{step}");
            }

            assert_eq!(stretched.total_steps, 91);
            assert_eq!(stretched.stretched(&[]), planned);
        }
    }

    #[test]
    fn each_course_passes_its_landmarks() {
        use LearningRateSchedule::{Cosine, Multistep, WarmupCosine};
        for (course, step, expected) in [
            (WarmupCosine, 0, 1e-6),
            (WarmupCosine, 10, 0.2),
            (WarmupCosine, 55, 0.1),
            (WarmupCosine, 100, 0.0),
            (Cosine, 0, 0.2),
            (Cosine, 50, 0.1),
            (Multistep, 59, 0.2),
            (Multistep, 60, 0.02),
            (Multistep, 99, 0.002),
        ] {
            let rate = schedule(course).at(Step(step)).learning_rate;
            assert!(
                (rate - expected).abs() < 1e-12,
                "{course:?} at {step}: {rate}, expected {expected}"
            );
        }
    }

    #[test]
    fn a_run_without_warm_up_starts_at_its_peak() {
        let schedule = Schedule {
            warmup_steps: 0,
            ..schedule(LearningRateSchedule::WarmupCosine)
        };
        assert_eq!(schedule.at(Step(0)).learning_rate, 0.2);
    }

    #[test]
    fn a_small_weight_of_the_batch_first_lets_the_history_fill() {
        let published = schedule(LearningRateSchedule::Cosine);
        let quarter = Schedule {
            statistics_momentum: 0.25,
            ..published.clone()
        };
        for (step, share) in [
            (0, 1.0),
            (1, 0.5),
            (2, 1.0 / 3.0),
            (3, 0.25),
            (4, 0.25),
            (99, 0.25),
        ] {
            let [own, whole] = [&quarter, &published].map(|one| one.at(Step(step)).statistics_momentum);
            assert!((own / whole - share).abs() < 1e-12, "{step}: {own} of {whole}");
        }
    }

    #[test]
    fn the_momentum_of_the_parameters_ends_at_its_final_value() {
        for (last, expected) in [(0.99, [0.99, 0.99, 0.99]), (0.998, [0.99, 0.994, 0.998])] {
            let schedule = Schedule {
                final_parameter_momentum: last,
                ..schedule(LearningRateSchedule::Cosine)
            };
            for (step, expected) in [0, 50, 100].into_iter().zip(expected) {
                let momentum = schedule.at(Step(step)).parameter_momentum;
                assert!((momentum - expected).abs() < 1e-12, "{step}: {momentum}");
            }
        }
    }

    #[test]
    fn momenta_go_their_way() {
        let schedule = schedule(LearningRateSchedule::WarmupCosine);
        let first = schedule.at(Step(0));
        let last = schedule.at(Step(100));
        assert_eq!((first.parameter_momentum, first.statistics_momentum), (0.99, 1.0));
        assert_eq!((last.parameter_momentum, last.statistics_momentum), (1.0, 0.0));
        assert_eq!(
            schedule.teacher_momentum(Step(0)),
            schedule.at(Step(1)).parameter_momentum
        );
    }
}
