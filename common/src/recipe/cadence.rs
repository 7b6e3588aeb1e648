//! When something recurs in a run: evaluations, and the measures that reveal a collapse.
//!
//! The recipe sets an interval in epochs. A deadline can make the run far shorter than its recipe, so that the interval would
//! hardly ever pass. It then recurs at equal parts of the schedule instead, which no later stretch can skip.

use super::{Recipe, TrainingPlan, automatic};
use crate::Step;

const EVALUATED_PARTS: u64 = 3;
const MEASURED_PARTS: u64 = 8;
/// A shorter stretch only winds the run down, and has no time to spare.
const FEWEST_STEPS: u64 = 40;

#[derive(Clone, Copy, Debug)]
pub struct Cadence<'a> {
    plan: &'a TrainingPlan,
    /// In steps.
    interval: u64,
    n_parts: u64,
}

impl<'a> Cadence<'a> {
    pub fn of_evaluations(recipe: &Recipe, plan: &'a TrainingPlan) -> Self {
        let run = &recipe.run;
        let n_epochs = if recipe.has_online_probe() && !run.evaluates() {
            run.online_probe_every
        } else {
            run.evaluate_every
        };
        Self::new(recipe, plan, n_epochs, EVALUATED_PARTS)
    }

    pub fn of_measures(recipe: &Recipe, plan: &'a TrainingPlan) -> Self {
        Self::new(recipe, plan, recipe.run.measure_every, MEASURED_PARTS)
    }

    fn new(recipe: &Recipe, plan: &'a TrainingPlan, n_epochs: u64, most_parts: u64) -> Self {
        let interval = n_epochs.saturating_mul(plan.sampler.steps_per_epoch()).max(1);
        // Whoever has asked for nothing on the way gets nothing, but an automatic interval rests on a guess.
        let fewest_parts = 1 + u64::from(recipe.name == automatic::NAME);
        let n_parts = plan
            .schedule
            .planned_steps()
            .div_ceil(interval)
            .clamp(fewest_parts, most_parts);
        Self {
            plan,
            interval,
            n_parts,
        }
    }

    /// It is also due before the first step and after the last.
    pub fn is_due(&self, step: Step) -> bool {
        let schedule = &self.plan.schedule;
        if step.0 == 0 || step.0 == schedule.total_steps {
            return true;
        }

        let stretch = schedule.stretches_at(Step(step.0 - 1)).next();
        let Some(stretch) = stretch.filter(|stretch| self.follows_parts(stretch.from, stretch.last)) else {
            return step.0.is_multiple_of(self.interval);
        };

        let unit = self.unit(stretch.last);
        step.0.is_multiple_of(unit) && self.part_at(step) > self.part_at(Step(step.0 - unit))
    }

    /// Returns how often it is due from `from` on, before the last step, if the run is stretched to end at `last`.
    pub fn count(&self, from: Step, last: Step) -> u64 {
        if self.follows_parts(from, last) {
            let unit = self.unit(last);
            let last_chance = Step(from.0.saturating_sub(1) / unit * unit);
            return self.n_parts - 1 - self.part_at(last_chance);
        }

        let n_before = |step: Step| step.0.saturating_sub(1) / self.interval;
        n_before(last).saturating_sub(n_before(from))
    }

    /// A part ends at a multiple of so many steps. The end of an epoch has a checkpoint, which `--best` can choose.
    fn unit(&self, last: Step) -> u64 {
        let per_epoch = self.plan.sampler.steps_per_epoch();
        if last.0 / self.n_parts >= per_epoch {
            per_epoch
        } else {
            1
        }
    }

    fn follows_parts(&self, from: Step, last: Step) -> bool {
        last.0.div_ceil(self.interval) < self.n_parts && last.0.saturating_sub(from.0) >= FEWEST_STEPS
    }

    fn part_at(&self, step: Step) -> u64 {
        let done = 1.0 - self.plan.schedule.share_after(step);
        ((done * self.n_parts as f64) as u64).min(self.n_parts - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recipe::resolve;
    use crate::recipe::resolve::RecipeSource;
    use crate::recipe::schedule::Stretch;

    /// The recipe has 1,000 epochs of 10 steps.
    fn stretched(every: u64, stretches: &[(u64, u64)]) -> (Recipe, TrainingPlan) {
        let toml = &format!("world = 1\nbatch = 8\nepochs = 1000\n[run]\nevaluate_every = {every}");
        let recipe = resolve(RecipeSource::Experiment { name: "test", toml }, &[], None).unwrap();
        let stretches = Vec::from_iter(
            stretches
                .iter()
                .map(|&(from, last)| Stretch::new(Step(from), Step(last))),
        );
        let plan = recipe.plan(80).unwrap().stretched(&stretches);
        (recipe, plan)
    }

    fn evaluated(every: u64, stretches: &[(u64, u64)]) -> Vec<u64> {
        let (recipe, plan) = stretched(every, stretches);
        let cadence = Cadence::of_evaluations(&recipe, &plan);
        Vec::from_iter((0..=plan.schedule.total_steps).filter(|step| cadence.is_due(Step(*step))))
    }

    #[test]
    fn a_run_that_a_deadline_shortens_is_still_evaluated_on_the_way() {
        assert_eq!(evaluated(100, &[(0, 200)]), [0, 70, 140, 200]);
        assert_eq!(evaluated(100, &[(0, 200), (60, 110)]), [0, 70, 90, 110]);
    }

    #[test]
    fn an_evaluation_counts_until_its_step_is_over() {
        for last in [200, 2_500] {
            let (recipe, plan) = stretched(100, &[(0, last)]);
            let due = evaluated(100, &[(0, last)]);

            for from in 1..last - FEWEST_STEPS {
                let n_due = due.iter().filter(|step| (from..last).contains(step)).count();
                let counted = Cadence::of_evaluations(&recipe, &plan).count(Step(from), Step(last));
                assert_eq!(counted, n_due as u64, "from {from} to {last}");
            }
        }
    }

    #[test]
    fn other_runs_keep_their_interval() {
        assert_eq!(evaluated(400, &[]), [0, 4_000, 8_000, 10_000]);
        assert_eq!(evaluated(100, &[(0, 2_500)]), [0, 1_000, 2_000, 2_500]);
        assert_eq!(evaluated(5_000, &[(0, 200)]), [0, 200]);
        assert_eq!(evaluated(100, &[(0, 30)]), [0, 30]);
    }
}
