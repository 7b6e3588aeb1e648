//! What a branch must keep of its parent's recipe: whatever decides the shapes of the state, or the images of a step.

use super::{Dtype, Recipe};

impl Recipe {
    /// Names the first thing in which `branch` differs from this recipe although it must not.
    pub fn forbids_branch(&self, branch: &Self) -> Option<&'static str> {
        let [own, other] = [&self.training, &branch.training];
        let differ = |of: fn(&Self) -> u64| of(self) != of(branch);
        let teacher = |recipe: &Self| Some(recipe.training.distill.as_ref()?.digest.clone());
        // Only a state in float16 has a loss scale.
        let needs_scale = other.dtype == Dtype::Float16 && own.dtype != Dtype::Float16;

        let changes = [
            (
                "the network",
                self.model != branch.model || own.linear != other.linear,
            ),
            ("`world`", own.world != other.world),
            ("`batch`", own.batch != other.batch),
            ("`seed`", own.seed != other.seed),
            ("`kept_out`", own.kept_out != other.kept_out),
            ("the keys of [images]", self.images != branch.images),
            ("the teacher", teacher(self) != teacher(branch)),
            (
                "whether there is a momentum teacher",
                differ(|recipe| recipe.method().has_momentum_teacher().into()),
            ),
            (
                "whether patches are distilled",
                self.has_patch_loss() != branch.has_patch_loss(),
            ),
            (
                "`teacher_statistics`",
                own.teacher_statistics != other.teacher_statistics,
            ),
            (
                "`optimizer` to one with other buffers",
                own.optimizer.buffers() != other.optimizer.buffers(),
            ),
            (
                "`frozen_share`",
                differ(|recipe| recipe.training.warm_start.frozen_share.to_bits()),
            ),
            (
                "`dtype` to float16, or to or from float64",
                needs_scale || differ(|recipe| (recipe.training.dtype == Dtype::Float64).into()),
            ),
            (
                "the kinds of views, each of which has a predictor",
                self.method().has_momentum_teacher() && kinds_of_views(self) != kinds_of_views(branch),
            ),
            ("the size of the state", differ(Self::most_state_bytes)),
        ];
        changes
            .into_iter()
            .find(|(_, differs)| *differs)
            .map(|(what, _)| what)
    }
}

fn kinds_of_views(recipe: &Recipe) -> Vec<super::ViewKind> {
    Vec::from_iter(recipe.training.views.groups(0).iter().map(|group| group.kind))
}
