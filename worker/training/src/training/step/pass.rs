//! The forward and backward passes of one slice. They read the state, and write only their gradient.

use std::sync::Arc;

use m2t_common::{Slice, Step};
use m2t_encoder::progress;
use m2t_encoder::state::{Parameters, State, StatisticsSet};
use m2t_torch::stream::Moment;
use m2t_torch::{TorchError, autograd};
use tch::{Device, Tensor};

use super::weights::Weights;
use crate::training::objective::{Backward, Objective, SliceOutput, StepModel};
use crate::training::reduction::StepError;
use crate::training::reduction::buckets::Buckets;

pub(super) struct Pass<'a> {
    pub(super) objective: &'a dyn Objective,
    pub(super) state: &'a State,
    pub(super) step: Step,
    /// Of the schedule: 1 in the first step.
    pub(super) share_left: f64,
    pub(super) weights: &'a Weights,
    pub(super) slice: Slice,
    /// The factor on the gradient: the slice's weight, times the loss scale of float16.
    pub(super) scale: f64,
    pub(super) buckets: &'a Buckets,
    pub(super) gradient: &'a Parameters,
}

/// What changes from one pass to the next, apart from the weights.
#[derive(Debug)]
pub(super) struct Operands {
    /// As [`Objective::forward_backward`] takes them.
    pub(super) inputs: Vec<Tensor>,
    pub(super) statistics: StatisticsSet,
    /// See [`StepModel::statistics_momentum`].
    pub(super) statistics_momentum: Tensor,
}

impl Pass<'_> {
    /// Runs the objective. `before_last` runs before its last backward pass.
    pub(super) fn run(
        &self,
        operands: &Operands,
        before_last: impl FnOnce(),
    ) -> Result<SliceOutput, StepError> {
        let shapes = Vec::from_iter(operands.inputs.iter().map(|input| (input.size(), input.kind())));
        let _first = progress::first_time(self.device(), (shapes, self.buckets.n_frozen));

        let _ = self.gradient.flat.shallow_clone().zero_();
        let model = StepModel {
            student: &self.attach(&self.weights.student)?,
            teacher: &self.weights.teacher,
            statistics: &operands.statistics,
            statistics_momentum: &operands.statistics_momentum,
            step: self.step,
            share_left: self.share_left,
        };
        let backward = Backward::new(self.scale, before_last);
        Ok(self
            .objective
            .forward_backward(&model, &operands.inputs, backward))
    }

    /// Reports the gradients that are complete before the last backward pass, and returns the moment at which that begins.
    pub(super) fn begin_last_backward(&self) -> Result<Moment, TorchError> {
        for parameter in self.objective.done_before_last_pass() {
            let trained = parameter - self.state.spec.omitted.n_parameters;
            self.buckets.readiness.mark_ready(trained, self.device());
        }
        Moment::record(self.device())
    }

    /// Returns what tells the passes of a step apart that cannot share a CUDA graph: their buffer, and their size.
    pub(super) fn slot(&self) -> (usize, u32) {
        (std::ptr::from_ref(self.gradient).addr(), self.slice.n_images())
    }

    /// Returns what else such a graph holds fixed. A trial step moves the tensors.
    pub(super) fn constants(&self) -> Vec<u64> {
        let networks = [&self.state.student, &self.state.teacher, self.gradient];
        let vectors = networks.map(|network| network.flat.shallow_clone());
        let addresses = vectors
            .into_iter()
            .chain(self.weights.copies())
            .map(|vector| vector.data_ptr().addr() as u64);
        addresses
            .chain([self.scale.to_bits(), self.buckets.n_frozen as u64])
            .collect()
    }

    pub(super) fn device(&self) -> Device {
        self.state.device()
    }

    /// Returns the weights with their gradients' buffers attached. A GPU adds the gradients of a whole bucket with one
    /// kernel. A CPU adds each while it is in the cache. Frozen weights get no buffer, so the backward pass ends
    /// before them.
    fn attach(&self, weights: &[Tensor]) -> Result<Vec<Tensor>, StepError> {
        let device = self.device();
        let &Buckets {
            n_frozen,
            ref readiness,
            ..
        } = self.buckets;
        let (omitted, weights) = weights.split_at(self.state.spec.omitted.n_parameters);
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

impl Operands {
    pub(super) fn map(&self, change: impl Fn(&Tensor) -> Tensor) -> Self {
        Self {
            inputs: self.inputs.iter().map(&change).collect(),
            statistics: self.statistics.map(&change),
            statistics_momentum: change(&self.statistics_momentum),
        }
    }

    /// Returns them all, sharing memory.
    pub(super) fn tensors(&self) -> impl Iterator<Item = Tensor> {
        let others = self.inputs.iter().chain([&self.statistics_momentum]);
        others.map(Tensor::shallow_clone).chain(self.statistics.views())
    }
}
