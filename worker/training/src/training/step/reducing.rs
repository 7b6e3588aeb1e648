//! The part of a step that needs the group: the sums over all slices, Muon's steps, and the proof of both.

use std::time::{Duration, Instant};

use m2t_common::Slice;
use m2t_common::protocol::machine::StopRequest;
use m2t_common::protocol::report::Exchange;
use m2t_common::recipe::schedule::Schedule;
use m2t_torch::collective::Handle;
use m2t_torch::flat::{self, Clipping};
use m2t_torch::stream::Moment;
use tch::Tensor;

use super::gathering::Gathered;
use super::loss_scale::LossScale;
use super::{PendingStep, Trainer};
use crate::training::objective::SliceOutput;
use crate::training::objective::batch_statistics::StatisticsChanges;
use crate::training::online_probe::Examples;
use crate::training::optimizer::{self, muon};
use crate::training::reduction::StepError;
use crate::training::reduction::statistics::{ReducedValues, Requests, SliceValues, StepValues};

/// The results of a step over all slices.
#[derive(Debug)]
pub struct ReducedStep {
    pub(super) gradient: Tensor,
    pub(super) clipping: Clipping,
    /// See [`muon::MatrixSteps::steps`], for all matrices.
    pub(super) matrix_steps: Option<Tensor>,
    pub(super) loss_buffers: Option<Tensor>,
    pub(super) timing: ReductionTiming,
    pub(super) values: ReducedValues,
    pub(super) changes: Vec<(Slice, StatisticsChanges)>,
    pub(super) examples: Option<Examples>,
}

/// Time for the reduction of gradients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReductionTiming {
    /// Duration of the sums.
    pub busy: Duration,
    /// How long the step waited for them after the last backward pass.
    pub exposed: Duration,
    /// How long the device waited for its peers anywhere in the step, on its own clock. The commit adds it.
    pub peer_wait: Option<Duration>,
    /// `None` without peers.
    pub exchange: Option<Exchange>,
    /// How long the host waited in the step's read from the device. The commit adds its waits in exchanges.
    pub blocked: Duration,
}

impl ReductionTiming {
    /// Returns how long the host waited for its own device. In a group, it does so in the exchanges already.
    pub fn device_wait(&self) -> Duration {
        self.blocked.saturating_sub(self.peer_wait.unwrap_or_default())
    }
}

impl ReducedStep {
    pub fn stop_request(&self) -> StopRequest {
        self.values.stop_request
    }

    /// Returns its large tensors.
    pub fn resident(&self) -> impl Iterator<Item = Tensor> {
        self.matrix_steps
            .iter()
            .chain([&self.gradient])
            .map(Tensor::shallow_clone)
    }
}

impl Trainer<'_> {
    /// Reduces over all slices, and proves the sums. Every device of the group must call it.
    pub(super) fn reduce(
        &self,
        mut pending: PendingStep,
        at: &Schedule,
        stop_request: StopRequest,
    ) -> Result<ReducedStep, StepError> {
        pending.readiness.disarm();
        let (mut reducer, started) = pending.reducer.take().ok_or(StepError::ReducerGone)?;
        let began = Instant::now();
        let wait = self.waits.begin(self.state.device())?;
        let outputs = std::mem::take(&mut pending.outputs);

        let values = outputs.iter().map(|(slice, output)| SliceValues {
            slice: *slice,
            losses: output.loss.by_rank(*slice),
            parts: &output.loss.parts,
            vectors: output.statistics.numbers(&self.start().statistics, *slice),
        });
        let requests = Requests {
            stop: stop_request,
            wants_checkpoint: self.wants_checkpoint,
        };
        let own = StepValues::of(&values.collect::<Vec<_>>(), requests, self.summation.world);

        // All sums share their round trips.
        let last_bucket = reducer.begin_last(&self.summation)?;
        let tail_began = Instant::now();
        let statistics = own.begin_sum(&self.summation)?;
        let last_bucket = last_bucket.send()?;
        let statistics = statistics.send()?;
        let examples = pending.examples.take();
        let shared = examples.as_ref().map(|own| own.share(self.group())).transpose()?;
        let gathered = pending.gathered.as_ref();
        let (loss_buffers, sent) = gathered.map_or(Ok(None), |all| all.share_buffers(self))?.unzip();

        let (mut gradient, effort) = reducer.finish(last_bucket)?;
        let n_bytes = effort.n_bytes
            + statistics.n_bytes()
            + examples.as_ref().map_or(0, Examples::n_bytes)
            + gathered.map_or(0, Gathered::n_bytes);
        let sum = statistics.finish()?;
        shared.into_iter().chain(sent).try_for_each(Handle::wait)?;
        let mut timing = ReductionTiming {
            busy: effort.busy + tail_began.elapsed(),
            exposed: began.elapsed(),
            ..ReductionTiming::default()
        };

        if let Some(scale) = self.loss_scale {
            gradient *= scale.attempt.scale.recip();
        }

        self.waits.end(wait)?;
        let summed = Moment::record(self.state.device())?;

        // Whether the gradient is finite shows only in the read, so that a GPU's step needs one wait and one proof.
        let norm = flat::norm(&gradient)?;
        let clipping = optimizer::clipping(&gradient, &norm, self.clip_grad_norm);
        let matrix_steps = self.share_matrix_steps(self.muon_inputs(&gradient, &clipping, at))?;

        let reading = Instant::now();
        let values = own.read(&sum, norm, self.group().prove()?)?;
        timing.blocked = reading.elapsed();
        self.objective.after_wait();
        // The read has waited for both moments.
        if self.group().size() > 1 {
            timing.exchange = summed
                .since(&started?)
                .map(|duration| Exchange { n_bytes, duration });
        }

        if values.is_overflow() && self.loss_scale.is_some_and(LossScale::can_fall) {
            return Err(StepError::Overflow);
        }
        if !values.is_finite() {
            if let Some(norms) = &self.norms {
                norms.require_finite(self.slices[0], &self.summation)?;
            }
            gathered.map_or(Ok(()), |all| all.require_finite(&self.slices, &self.summation))?;

            // Blame only the slices whose loss is not finite, because the gradients of sound slices may overflow too.
            let mut checked = if self.loss_scale.is_some() && !values.is_overflow() {
                own.require_finite(&sum, &self.summation)
            } else {
                let by_slice = Vec::from_iter(self.slices.iter().copied().zip(self.gradients.witnesses()));
                self.summation
                    .require_finite("the gradient", &gradient, &by_slice)
                    .and_then(|()| own.require_finite(&sum, &self.summation))
            };
            if let Err(StepError::NotFinite { losses, .. }) = &mut checked {
                let loss = |output: &SliceOutput| output.loss.value().double_value(&[]);
                losses.extend(outputs.iter().map(|(slice, output)| (*slice, loss(output))));
            }
            checked?;
        }

        Ok(ReducedStep {
            gradient,
            clipping,
            matrix_steps,
            loss_buffers,
            timing,
            values,
            examples,
            changes: Vec::from_iter(outputs.into_iter().map(|(slice, of)| (slice, of.statistics))),
        })
    }

    /// Computes Muon's steps for this device's images, and gets the others from its peers. They count only after a proof.
    fn share_matrix_steps(&self, inputs: Option<muon::Inputs<'_>>) -> Result<Option<Tensor>, StepError> {
        let Some((muon, inputs)) = self.optimizer.matrix_steps().zip(inputs) else {
            return Ok(None);
        };
        if self.group().size() == 1 {
            return Ok(Some(muon.steps(|_| true, inputs)));
        }

        let is_own = |image| self.slices.iter().any(|slice| slice.positions().contains(&image));
        let steps = muon.steps(is_own, inputs);
        let share = || self.summation.share(&steps)?.wait();
        self.waits.during(steps.device(), share)?;
        Ok(Some(steps))
    }

    /// Returns `None` while the encoder is frozen.
    pub(super) fn muon_inputs<'a>(
        &'a self,
        gradient: &'a Tensor,
        clipping: &'a Clipping,
        at: &Schedule,
    ) -> Option<muon::Inputs<'a>> {
        let step = self.state.step;
        Some(muon::Inputs {
            gradient,
            clipping,
            momentum: &self.start().buffers[0].1,
            learning_rate: at.at(step).learning_rate * self.warm_start.share_at(step)?,
        })
    }
}
