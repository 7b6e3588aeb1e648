//! The forward and backward passes of one slice. They read the state, and write only their gradient.

use std::sync::Arc;

use m2t_common::recipe::schedule::Rates;
use m2t_common::{Slice, Step};
use m2t_encoder::progress;
use m2t_encoder::state::{Parameters, State, StatisticsSet};
use m2t_torch::stream::Moment;
use m2t_torch::{TorchError, autograd};
use tch::{Device, Tensor};

use super::gathering::{Gathering, is_first};
use super::weights::Weights;
use crate::training::objective::{Backward, Objective, SliceOutput, StepModel};
use crate::training::reduction::StepError;
use crate::training::reduction::buckets::Buckets;

pub(super) struct Pass<'a> {
    pub(super) objective: &'a dyn Objective,
    pub(super) state: &'a State,
    pub(super) slice: Slice,
    /// Present if the loss sees the whole batch.
    pub(super) gathering: Option<&'a Gathering>,
    pub(super) step: Step,
    pub(super) rates: Rates,
    /// Of the schedule: 1 in the first step.
    pub(super) share_left: f64,
    pub(super) weights: &'a Weights,
    /// The factor on the gradient: the slice's weight, times the loss scale of float16.
    pub(super) scale: f64,
    pub(super) buckets: &'a Buckets,
    pub(super) gradient: &'a Parameters,
}

impl Pass<'_> {
    /// Runs the objective on inputs that are on the device. `before_last` runs before its last backward pass.
    pub(super) fn run(
        &self,
        inputs: &[Tensor],
        statistics: &StatisticsSet,
        before_last: impl FnOnce(),
    ) -> Result<SliceOutput, StepError> {
        let shapes = Vec::from_iter(inputs.iter().map(|input| (input.size(), input.kind())));
        let _first = progress::first_time(self.device(), (shapes, self.buckets.n_frozen));

        let _ = self.gradient.flat.shallow_clone().zero_();
        let student = self.attach(&self.weights.student)?;
        let model = self.model(&student, statistics);
        let backward = Backward::new(self.scale, before_last);
        let Some((gathering, objective)) = self.gathering.zip(self.objective.of_views()) else {
            return Ok(self.objective.forward_backward(&model, inputs, backward));
        };

        let views = objective.views();
        let forward = objective.forward(&model, inputs, gathering.take_earlier(self.slice));
        let compute = |table: &Tensor| views.batch_loss(table, &forward, &model, self.state);
        let (loss, exchanged) = gathering.loss(self.slice, views.rows(&forward), compute)?;
        if is_first(self.slice) {
            let factor = self.scale * gathering.n_images as f64 / f64::from(self.slice.n_images());
            for (parameter, gradient) in self
                .state
                .spec
                .loss_parameters
                .clone()
                .zip(&loss.parameter_gradients)
            {
                let buffer = &self.gradient.views[parameter - self.state.spec.omitted.n_parameters];
                buffer.shallow_clone().copy_(&(gradient * factor));
            }
        }

        let mut output = views.backward(forward, &loss, self.slice, backward);
        output.loss.exchanged = exchanged;
        Ok(output)
    }

    /// Runs only the forward passes, for the exchange. They record their graph too, because kernels without one may round differently.
    pub(super) fn add_outputs(&self, inputs: &[Tensor], statistics: &StatisticsSet) -> Result<(), StepError> {
        if let Some((gathering, objective)) = self.gathering.zip(self.objective.of_views()) {
            let shapes = Vec::from_iter(inputs.iter().map(|input| (input.size(), input.kind())));
            let _first = progress::first_time(self.device(), (shapes, "forward"));

            let student = self.attach(&self.weights.student)?;
            let forward = objective.forward(&self.model(&student, statistics), inputs, None);
            gathering.add(self.slice, objective.views().rows(&forward), forward);
        }
        Ok(())
    }

    fn model<'a>(&'a self, student: &'a [Tensor], statistics: &'a StatisticsSet) -> StepModel<'a> {
        StepModel {
            student,
            teacher: &self.weights.teacher,
            statistics,
            rates: self.rates,
            step: self.step,
            share_left: self.share_left,
        }
    }

    /// Reports the gradients that are complete before the last backward pass, and returns the moment at which that begins.
    pub(super) fn begin_last_backward(&self) -> Result<Moment, TorchError> {
        for parameter in self
            .objective
            .done_before_last_pass()
            .chain(self.state.spec.loss_parameters.clone())
        {
            let trained = parameter - self.state.spec.omitted.n_parameters;
            self.buckets.readiness.mark_ready(trained, self.device());
        }
        Moment::record(self.device())
    }

    fn device(&self) -> Device {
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
