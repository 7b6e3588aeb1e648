//! What a slice adds to a step, and how a device computes that for the slice of another.

use m2t_common::Slice;
use m2t_common::recipe::schedule::Schedule;
use m2t_encoder::state::RunningStatistics;
use tch::Tensor;

use super::gathering::Gathered;
use super::pass::Pass;
use super::synchronising::NormExchange;
use super::{PendingStep, ReducedStep, Trainer};
use crate::training::objective::{Backward, SliceOutput};
use crate::training::reduction::StepError;

/// The gradient shares a buffer of the trainer, so it holds only until the trainer computes again. It includes the
/// slice's weight, and in float16 the loss scale.
#[derive(Debug)]
pub struct Contribution {
    pub teacher_statistics: Vec<Tensor>,
    pub student_statistics: Vec<Tensor>,
    pub loss: Tensor,
    /// See [`crate::training::objective::SliceLoss::exchanged`].
    pub exchanged: Vec<Tensor>,
    pub gradient: Tensor,
    /// The part of Muon's steps that the slice's device computes, from the mean gradient.
    pub matrix_steps: Vec<Tensor>,
}

impl Contribution {
    pub fn tensors(&self) -> impl Iterator<Item = &Tensor> {
        let statistics = self.teacher_statistics.iter().chain(&self.student_statistics);
        statistics.chain([&self.loss, &self.gradient])
    }

    fn of(output: &SliceOutput, gradient: &Tensor) -> Self {
        Self {
            teacher_statistics: output.statistics.teacher.vectors(),
            student_statistics: output.statistics.student.vectors(),
            loss: output.loss.value().shallow_clone(),
            exchanged: output.loss.exchanged.iter().map(Tensor::shallow_clone).collect(),
            gradient: gradient.shallow_clone(),
            matrix_steps: Vec::new(),
        }
    }
}

impl Trainer<'_> {
    /// Returns those of this device's slices. The reduction of a group leaves them as they are. Returns none if their gradients share buffers.
    pub(super) fn contributions(&self, pending: &PendingStep) -> Vec<Contribution> {
        if self.gradients.are_shared() {
            return Vec::new();
        }

        let all = pending.outputs.iter().zip(self.gradients.parts());
        all.map(|((_, output), gradient)| Contribution::of(output, &gradient))
            .collect()
    }

    /// Returns the [`Contribution::matrix_steps`] of any slice, as the commit would take them.
    pub(super) fn matrix_steps(&self, slice: Slice, reduced: Option<&ReducedStep>) -> Vec<Tensor> {
        let steps = reduced.and_then(|reduced| reduced.matrix_steps.as_ref());
        self.optimizer
            .matrix_steps()
            .zip(steps)
            .map_or_else(Vec::new, |(muon, steps)| muon.of_slice(steps, slice))
    }

    /// Computes the [`Contribution::matrix_steps`] of any slice again.
    pub fn recompute_matrix_steps(&self, slice: Slice, reduced: &ReducedStep, at: &Schedule) -> Vec<Tensor> {
        let inputs = self.muon_inputs(&reduced.gradient, &reduced.clipping, at);
        let Some((muon, inputs)) = self.optimizer.matrix_steps().zip(inputs) else {
            return Vec::new();
        };
        muon.of_slice(
            &muon.steps(|image| slice.positions().contains(&image), inputs),
            slice,
        )
    }

    /// Returns the statistics from which all slices begin the next step. Every device must call it.
    pub fn statistics_of_all(&self) -> Result<RunningStatistics, StepError> {
        let statistics = &self.start().statistics;
        Ok(statistics.of_all_ranks(self.summation.world, self.group())?)
    }

    /// Computes any slice of the next step, without an effect on it. Must not be called before the reduction is over,
    /// because it uses the buffer of the last hosted slice, which a group's mean leaves free: a check then needs no more
    /// memory than a step.
    pub fn recompute(
        &self,
        slice: Slice,
        inputs: &[Tensor],
        statistics: &RunningStatistics,
        at: &Schedule,
    ) -> Result<Contribution, StepError> {
        self.group().check_health()?;
        self.weights.refresh();
        let pass = Pass {
            trainer: self,
            slice,
            inputs,
            statistics: statistics.for_rank(slice.first_rank()),
            at,
            gradient: self.gradients.of_slice(self.slices.len() - 1),
            norms: self.norms.as_deref().map(NormExchange::again),
        };

        let output = pass.learn(|pass, backward| self.passes_of_check(pass, backward), || {})?;
        Ok(Contribution::of(&output, &pass.gradient.flat))
    }

    fn passes_of_check(&self, pass: &Pass<'_>, backward: Backward<'_>) -> Result<SliceOutput, StepError> {
        let Some((objective, table)) = self.gathering.zip(self.table.as_ref()) else {
            return pass.forward_backward(backward);
        };

        // The loss is that of the table that this device has received. The check compares the table's rows with these.
        let forward = pass.forward(objective, None)?;
        let rows = forward.rows();
        let mut output =
            Gathered::of(table.shallow_clone(), pass, &forward).backward(pass, forward, backward);
        output.loss.exchanged[0] = rows;
        Ok(output)
    }
}
