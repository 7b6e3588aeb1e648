//! The exchange of outputs for a loss that sees the whole batch.
//!
//! ```text
//! forward (other hosted slices) ─► forward (first) ─► exchange ─► loss ─► backward (first) ─► student's passes (each other)
//! └───────────── `HostedRows` ───────────────────┘                └──────────────────── `Gathered` ────────────────────────┘
//! ```
//! Only one slice has its activations in memory, so the student computes all forward passes twice but that of the device's first
//! slice. Every device computes the whole loss. The first slice of the batch alone contributes the gradients of the loss's parameters,
//! and its next buffers, so devices with other arithmetic keep the same state. Nothing that was exchanged counts before the step's proof.

use itertools::izip;
use m2t_common::Slice;
use m2t_common::recipe::schedule::Schedule;
use m2t_torch::TorchError;
use m2t_torch::collective::Handle;
use tch::Tensor;

use super::pass::Pass;
use super::{PendingStep, Trainer};
use crate::training::objective::views::ViewObjective;
use crate::training::objective::whole_batch::{BatchLoss, SliceForward};
use crate::training::objective::{Backward, SliceOutput};
use crate::training::reduction::{StepError, Summation};
use crate::training::slice_images::rows_of;

/// The outputs of this device's slices, before the exchange.
struct HostedRows(Vec<(Slice, Tensor)>);

/// The outputs of the whole batch, with a row for each image, and their loss.
#[derive(Debug)]
pub(super) struct Gathered {
    table: Tensor,
    loss: BatchLoss,
}

impl Trainer<'_> {
    /// Runs the forward and backward passes of all hosted slices, with the exchange between them.
    pub(super) fn gather_and_learn(
        &mut self,
        pending: &mut PendingStep,
        objective: &dyn ViewObjective,
        batch: &[Vec<Tensor>],
        at: &Schedule,
    ) -> Result<Gathered, StepError> {
        let mut hosted = HostedRows(Vec::new());
        let mut targets = Vec::new();
        for (index, inputs) in batch.iter().enumerate().skip(1) {
            let forward = self.pass(index, inputs, at)?.forward(objective, None)?;
            hosted.0.push((self.slices[index], forward.rows()));
            targets.push(forward.into_targets());
        }

        let pass = self.pass(0, &batch[0], at)?;
        let first = pass.forward(objective, None)?;
        hosted.0.push((pass.slice, first.rows()));
        let gathered = Gathered::of(hosted.exchange(self)?, &pass, &first);
        self.table = Some(gathered.table.shallow_clone());

        self.add_slice(pending, &batch[0], at, |pass, backward| {
            Ok(gathered.backward(pass, first, backward))
        })?;
        for (inputs, targets) in izip!(&batch[1..], targets) {
            self.add_slice(pending, inputs, at, |pass, backward| {
                Ok(gathered.backward(pass, pass.forward(objective, targets)?, backward))
            })?;
        }
        Ok(gathered)
    }
}

impl HostedRows {
    /// Returns the table of the batch. Every device must call it.
    fn exchange(self, trainer: &Trainer<'_>) -> Result<Tensor, TorchError> {
        let (_, first) = &self.0[0];

        // A trial step has only one rank of the batch. Its rows are rotated for the others, because a loss may fail on duplicates.
        if trainer.is_trial {
            let ranks = (0..trainer.summation.world).map(|rank| first.roll(i64::from(rank), 1));
            return Ok(Tensor::cat(&Vec::from_iter(ranks), 0));
        }

        let shape = [trainer.n_images as i64, first.size()[1]];
        let table = Tensor::zeros(shape, (first.kind(), first.device()));
        for (slice, rows) in &self.0 {
            rows_of(&table, *slice).copy_(rows);
        }
        let share = || trainer.summation.share(&table)?.wait();
        trainer.waits.during(table.device(), share)?;
        Ok(table)
    }
}

impl Gathered {
    pub(super) fn of(table: Tensor, pass: &Pass<'_>, forward: &SliceForward<'_>) -> Self {
        let loss = forward.batch_loss(&table, &pass.model(&[]), pass.trainer.start());
        Self { table, loss }
    }

    /// Runs the backward passes of a slice.
    pub(super) fn backward(
        &self,
        pass: &Pass<'_>,
        forward: SliceForward<'_>,
        backward: Backward<'_>,
    ) -> SliceOutput {
        let mut exchanged = vec![rows_of(&self.table, pass.slice)];
        if is_first(pass.slice) {
            let factor = self.loss.factor(pass.slice, &backward);
            // The loss's parameters end the layout.
            let buffers = pass.gradient.views.iter().rev();
            for (buffer, gradient) in buffers.zip(self.loss.parameter_gradients.iter().rev()) {
                buffer.shallow_clone().copy_(&(gradient * factor));
            }
            exchanged.extend(self.loss.buffers.iter().map(Tensor::shallow_clone));
        }

        let mut output = forward.backward(&self.loss, pass.slice, backward);
        output.loss.exchanged = exchanged;
        output
    }

    /// Begins to send the first slice's next buffers of the loss to all devices, if it has any.
    pub(super) fn share_buffers(
        &self,
        trainer: &Trainer<'_>,
    ) -> Result<Option<(Tensor, Handle)>, TorchError> {
        let buffers = match &self.loss.buffers {
            None => return Ok(None),
            Some(own) if is_first(trainer.slices[0]) => own.shallow_clone(),
            Some(own) => own.zeros_like(),
        };
        let sent = trainer.summation.share(&buffers)?;
        Ok(Some((buffers, sent)))
    }

    /// Returns the size of what the devices exchange in this step.
    pub(super) fn n_bytes(&self) -> u64 {
        let all = self.loss.buffers.iter().chain([&self.table]);
        let sizes = all.map(|tensor| tensor.numel() * tensor.kind().elt_size_in_bytes());
        sizes.sum::<usize>() as u64
    }

    /// Blames the `hosted` slices whose outputs are not finite, because they spoil the loss of all others. Every device must call it.
    pub(super) fn require_finite(&self, hosted: &[Slice], summation: &Summation) -> Result<(), StepError> {
        let of_slice = |&slice: &Slice| (slice, rows_of(&self.table, slice).view([-1]));
        let by_slice = Vec::from_iter(hosted.iter().map(of_slice));
        summation.require_finite("the output", &self.table.view([-1]), &by_slice)
    }
}

fn is_first(slice: Slice) -> bool {
    slice.positions().start == 0
}
