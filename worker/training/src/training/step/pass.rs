//! The forward and backward passes of one slice. They read the state, and write only their gradient.

use std::sync::Arc;

use m2t_common::Slice;
use m2t_common::recipe::schedule::Schedule;
use m2t_encoder::model::norm::groups::NormGroups;
use m2t_encoder::progress::{self, LongCall};
use m2t_encoder::state::{Parameters, StatisticsSet};
use m2t_torch::autograd;
use m2t_torch::stream::upload_tensor;
use tch::{Kind, Tensor};

use super::Trainer;
use super::synchronising::NormExchange;
use crate::training::objective::views::{Targets, ViewObjective};
use crate::training::objective::whole_batch::SliceForward;
use crate::training::objective::{Backward, SliceOutput, StepModel};
use crate::training::reduction::StepError;
use crate::training::reduction::buckets::Buckets;

pub(super) struct Pass<'a> {
    pub(super) trainer: &'a Trainer<'a>,
    pub(super) slice: Slice,
    pub(super) inputs: &'a [Tensor],
    pub(super) statistics: &'a StatisticsSet,
    pub(super) at: &'a Schedule,
    pub(super) gradient: &'a Parameters,
    /// Present if norms are synchronised with other devices.
    pub(super) norms: Option<Arc<NormExchange>>,
}

impl Pass<'_> {
    /// Lets `passes` fill the gradient. `before_last` runs before the last backward pass.
    pub(super) fn learn(
        &self,
        passes: impl FnOnce(&Pass<'_>, Backward<'_>) -> Result<SliceOutput, StepError>,
        before_last: impl FnOnce(),
    ) -> Result<SliceOutput, StepError> {
        let _first = self.first_time("backward");
        let _ = self.gradient.flat.shallow_clone().zero_();

        let loss_scale = self.trainer.loss_scale.map_or(1.0, |scale| scale.attempt.scale);
        let mut output = passes(self, Backward::new(self.slice.weight() * loss_scale, before_last))?;
        if let Some(norms) = &self.norms {
            output.loss.exchanged.extend(norms.finish()?);
        }
        Ok(output)
    }

    /// Runs all passes, with a loss that sees only this slice.
    pub(super) fn forward_backward(&self, backward: Backward<'_>) -> Result<SliceOutput, StepError> {
        let student = self.attach()?;
        let objective = self.trainer.objective;
        Ok(objective.forward_backward(&self.model(&student), &self.on_device(), backward))
    }

    /// Runs the forward passes for a loss that sees the whole batch. They always record their graph, because kernels without one may
    /// round differently.
    pub(super) fn forward<'a>(
        &self,
        objective: &'a dyn ViewObjective,
        targets: Option<Targets>,
    ) -> Result<SliceForward<'a>, StepError> {
        let _first = self.first_time("forward");
        let student = self.attach()?;
        Ok(SliceForward::of(
            objective,
            &self.model(&student),
            &self.on_device(),
            targets,
        ))
    }

    pub(super) fn model<'a>(&'a self, student: &'a [Tensor]) -> StepModel<'a> {
        let step = self.trainer.state.step;
        StepModel {
            student,
            teacher: &self.trainer.weights.teacher,
            statistics: self.statistics,
            n_fixed_norms: self.trainer.fixed.n_norms,
            student_groups: self.groups(self.trainer.synchronised.student),
            teacher_groups: self.groups(self.trainer.synchronised.teacher),
            step,
            rates: self.at.at(step),
            share_left: self.at.share_after(step),
        }
    }

    fn groups(&self, is_synchronised: bool) -> NormGroups {
        match &self.norms {
            Some(norms) if is_synchronised => NormGroups::All(Arc::clone(norms) as _),
            // The slice is all that its device has, but this network's groups remain the ranks.
            _ if !is_synchronised && self.trainer.synchronised.any() => {
                NormGroups::Own(self.slice.in_ranks().map(i64::from).collect())
            }
            _ => NormGroups::Own(vec![1]),
        }
    }

    fn first_time(&self, passes: &str) -> Option<LongCall> {
        let trainer = self.trainer;
        let shapes = Vec::from_iter(self.inputs.iter().map(Tensor::size));
        let work = (passes, shapes, trainer.activations, trainer.buckets().n_frozen);
        progress::first_time(trainer.state.device(), work)
    }

    fn on_device(&self) -> Vec<Tensor> {
        let device = self.trainer.state.device();
        let moved = |input: &Tensor| match input.kind() {
            Kind::Bool => input.shallow_clone(),
            _ if input.is_floating_point() => upload_tensor(input, device).to_kind(self.trainer.activations),
            _ => upload_tensor(input, device),
        };
        self.inputs.iter().map(moved).collect()
    }

    /// Returns the student's weights with their gradients' buffers attached. A GPU adds the gradients of a whole bucket with one
    /// kernel. A CPU adds each while it is in the cache. Frozen weights get no buffer, so the backward pass ends
    /// before them.
    fn attach(&self) -> Result<Vec<Tensor>, StepError> {
        let Trainer { state, weights, .. } = self.trainer;
        let device = state.device();
        let &Buckets {
            n_frozen,
            ref readiness,
            ..
        } = self.trainer.buckets();
        let (omitted, weights) = weights.student.split_at(state.spec.omitted.n_parameters);
        let groups: Vec<_> = if device.is_cuda() {
            let buckets = readiness.buckets.iter().rev();
            buckets.map(|bucket| bucket.parameters.clone()).collect()
        } else {
            (0..weights.len()).map(|i| i..i + 1).collect()
        };

        let frozen = omitted.iter().chain(&weights[..n_frozen]);
        let mut attached = Vec::from_iter(frozen.map(Tensor::shallow_clone));
        for group in groups.into_iter().filter(|group| group.end > n_frozen) {
            let group = group.start.max(n_frozen)..group.end;
            let weights = &weights[group.clone()];
            let buffers = &self.gradient.views[group.clone()];
            let readiness = Arc::clone(readiness);
            let ready = move || group.clone().for_each(|i| readiness.mark_ready(i, device));
            attached.extend(autograd::accumulate(weights, buffers, ready).map_err(StepError::Gradients)?);
        }
        Ok(attached)
    }
}
