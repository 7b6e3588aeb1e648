//! What a branch may change of its parent's recipe. It keeps the state and the batches, and each change must still have an effect.

use super::keys::{Changer, Key};
use super::schedule::{LearningRateSchedule, Schedule, Stretch};
use super::{Dtype, EncoderStatistics, OptimizerKind, Recipe, ViewKind, WeightDecayOn, key};
use crate::Step;

impl Recipe {
    /// Returns why `branch` cannot leave this recipe at `step`, as a clause that follows "a branch".
    pub fn forbids_branch(&self, branch: &Self, step: Step) -> Option<String> {
        for (name, ..) in self.differences(branch) {
            let key = Key::find(&name)?;
            if key.acts_once || (step > Step(0) && self.is_spent(branch, &name, step)) {
                return Some(format!(
                    "cannot change `{name}`, which has no effect after step {step}"
                ));
            }
            if key.changer == Changer::NewRun {
                return Some(format!(
                    "keeps its parent's state and batches, so it cannot change `{name}`"
                ));
            }
        }

        let misfit = self.misfit_of_state(branch, step)?;
        Some(format!(
            "keeps its parent's state and batches, so it cannot change {misfit}"
        ))
    }

    /// Returns the same for a published method whose prototypes have begun to train in both recipes. `progress` is the share of the run
    /// that is done.
    pub fn forbids_late_branch(&self, branch: &Self, progress: f64) -> Option<String> {
        let share = |recipe: &Self| recipe.training.loss_options.get("frozen_share")?.as_f64();
        let [own, other] = [share(self)?, share(branch)?];
        let is_spent = own != other && own.max(other) <= progress && !branch.method().is_custom();
        is_spent
            .then(|| "cannot change `loss_options.frozen_share`, which has no effect at this step".to_owned())
    }

    /// Whether the steps that `key` concerns are over, for the values of both recipes.
    fn is_spent(&self, branch: &Self, key: &str, step: Step) -> bool {
        let [own, other] = [self, branch].map(|recipe| recipe.training.warm_start);
        match key {
            _ if key == key::frozen_steps.name => own.frozen_steps.min(other.frozen_steps) < step.0,
            _ if key == key::encoder_statistics.name => {
                let pair = [own.encoder_statistics, other.encoder_statistics];
                pair[1] == EncoderStatistics::Matched || !pair.contains(&EncoderStatistics::Fixed)
            }
            _ => {
                let function = branch.training.function().ok().flatten();
                let option = key.strip_prefix("loss_options.");
                function
                    .zip(option)
                    .is_some_and(|(loss, name)| loss.starts_from(name))
            }
        }
    }

    /// Names a change of a key that some of its values allow.
    fn misfit_of_state(&self, branch: &Self, step: Step) -> Option<&'static str> {
        let [own, other] = [&self.training, &branch.training];
        let [had_teacher, has_teacher] = [self, branch].map(|recipe| recipe.method().has_momentum_teacher());
        // SGD and LARS have one buffer each, but that of LARS includes the learning rate.
        let shares_buffers = own.optimizer.buffers() == other.optimizer.buffers()
            && (own.optimizer == other.optimizer || own.optimizer.has_adamw() || step == Step(0));
        // So does that of SGD include the shares of the learning rate, if vectors are exempt.
        let [had_exemptions, has_exemptions] =
            [own, other].map(|own| own.weight_decay_on == WeightDecayOn::Matrices);
        let rescales_sgd =
            own.optimizer == OptimizerKind::Sgd && had_exemptions != has_exemptions && step > Step(0);
        // Only a state in float16 has a loss scale.
        let needs_scale = other.dtype == Dtype::Float16 && own.dtype != Dtype::Float16;

        let changes = [
            ("whether there is a momentum teacher", had_teacher != has_teacher),
            (
                "whether there is a predictor",
                self.has_predictor() != branch.has_predictor(),
            ),
            (
                "whether patches are distilled",
                self.has_patch_loss() != branch.has_patch_loss(),
            ),
            ("`optimizer` to one with other buffers", !shares_buffers),
            ("`weight_decay_on` with SGD", rescales_sgd),
            (
                "`dtype` to float16, or to or from float64",
                needs_scale || (own.dtype == Dtype::Float64) != (other.dtype == Dtype::Float64),
            ),
            (
                "the kinds of views, each of which has a predictor",
                self.has_predictor() && kinds_of_views(self) != kinds_of_views(branch),
            ),
            (
                "the parameters and buffers of the loss",
                self.loss_state() != branch.loss_state(),
            ),
        ];
        changes
            .into_iter()
            .find(|(_, differs)| *differs)
            .map(|(what, _)| what)
    }
}

impl Schedule {
    /// Returns the stretch by which a shorter branch cools down from the rate that this schedule has at `step`.
    pub fn cooldown(&self, branch: &Self, step: Step) -> Option<Stretch> {
        let anneals = self.shape == branch.shape && self.shape != LearningRateSchedule::Multistep;
        (anneals && step > Step(0) && branch.total_steps < self.total_steps).then(|| Stretch {
            planned: Some(Step(self.planned_steps())),
            ..Stretch::new(step, Step(branch.total_steps))
        })
    }

    /// Whether both have the same rates from `step` on, as far as a thousand of those steps show.
    pub fn is_same_after(&self, other: &Self, step: Step) -> bool {
        let stride = self.total_steps.saturating_sub(step.0) / 1000 + 1;
        let sampled = (step.0..self.total_steps).step_by(stride as usize);
        let milestones = self.milestones.iter().chain(&other.milestones).copied();
        let mut steps = sampled.chain(milestones.filter(|at| *at >= step.0)).map(Step);
        self.total_steps == other.total_steps && steps.all(|step| self.at(step) == other.at(step))
    }
}

fn kinds_of_views(recipe: &Recipe) -> Vec<ViewKind> {
    Vec::from_iter(recipe.training.views.groups(0).iter().map(|group| group.kind))
}
