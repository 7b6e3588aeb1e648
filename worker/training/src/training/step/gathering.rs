//! The exchange of outputs for a loss that sees the whole batch.
//!
//! ```text
//! forward (other hosted slices) ─► forward (first) ─► exchange ─► loss ─► backward (first) ─► student's passes (each other)
//! ```
//! Only one slice has its activations in memory, so the student computes all forward passes twice but that of the device's first
//! slice. Every device computes the whole loss. The first slice of the batch alone contributes the gradients of the loss's parameters,
//! and its next buffers, so devices with other arithmetic keep the same state. Nothing that was exchanged counts before the step's proof.

use std::cell::RefCell;
use std::rc::Rc;

use m2t_common::Slice;
use m2t_torch::TorchError;
use m2t_torch::collective::{Collective, Handle, ReduceOp};
use tch::{Kind, Tensor};

use super::waits::PeerWaits;
use crate::training::objective::whole_batch::{BatchLoss, SliceForward};
use crate::training::reduction::{StepError, Summation};

pub(super) struct Gathering {
    summation: Summation,
    waits: Rc<PeerWaits>,
    pub(super) n_images: i64,
    hosted: Vec<Slice>,
    step: RefCell<GatheredStep>,
}

#[derive(Default)]
struct GatheredStep {
    /// Of the hosted slices, until the exchange.
    rows: Vec<(Slice, Tensor)>,
    /// The forward passes that await their repetition, without activations.
    earlier: Vec<(Slice, SliceForward)>,
    table: Option<Tensor>,
    loss: Option<Rc<BatchLoss>>,
    /// Whether slices are computed again for a check.
    is_checking: bool,
}

impl Gathering {
    pub(super) fn new(summation: &Summation, waits: &Rc<PeerWaits>, n_images: u64, hosted: &[Slice]) -> Self {
        Self {
            summation: summation.clone(),
            waits: Rc::clone(waits),
            n_images: n_images as i64,
            hosted: hosted.to_vec(),
            step: RefCell::default(),
        }
    }

    pub(super) fn begin(&self) {
        self.step.take();
    }

    pub(super) fn add(&self, slice: Slice, rows: Tensor, forward: SliceForward) {
        let mut step = self.step.borrow_mut();
        step.rows.push((slice, rows));
        step.earlier.push((slice, forward.without_activations()));
    }

    /// Returns the forward pass that was added for this slice.
    pub(super) fn take_earlier(&self, slice: Slice) -> Option<SliceForward> {
        let earlier = &mut self.step.borrow_mut().earlier;
        let position = earlier.iter().position(|(other, _)| *other == slice)?;
        Some(earlier.swap_remove(position).1)
    }

    /// Lets a check compute the loss again, from the table that this device has received.
    pub(super) fn forget_loss(&self) {
        let mut step = self.step.borrow_mut();
        step.loss = None;
        step.is_checking = true;
    }

    /// Returns the loss of the batch, and what others get of this slice. The first call of a step needs the whole group.
    pub(super) fn loss(
        &self,
        slice: Slice,
        rows: Tensor,
        compute: impl FnOnce(&Tensor) -> BatchLoss,
    ) -> Result<(Rc<BatchLoss>, Vec<Tensor>), TorchError> {
        let step = &mut *self.step.borrow_mut();
        if step.table.is_none() {
            step.rows.push((slice, rows.shallow_clone()));
            step.table = Some(self.exchange(&std::mem::take(&mut step.rows))?);
        }
        let table = step.table.as_ref().expect("it was just exchanged");
        let loss = Rc::clone(step.loss.get_or_insert_with(|| Rc::new(compute(table))));

        // A check compares the rows that the step has used with those that it computes again.
        let rows = if step.is_checking {
            rows
        } else {
            rows_of(table, slice)
        };
        let buffers = loss.buffers.iter().filter(|_| is_first(slice));
        let exchanged = [rows]
            .into_iter()
            .chain(buffers.map(Tensor::shallow_clone))
            .collect();
        Ok((loss, exchanged))
    }

    /// Begins to send the first slice's next buffers of the loss to all devices, if it has any.
    pub(super) fn share_buffers(&self) -> Result<Option<(Tensor, Handle)>, TorchError> {
        let step = self.step.borrow();
        let Some(own) = step.loss.as_ref().and_then(|loss| loss.buffers.as_ref()) else {
            return Ok(None);
        };

        let is_source = self.hosted.iter().copied().any(is_first);
        let buffers = if is_source {
            own.shallow_clone()
        } else {
            own.zeros_like()
        };
        let sent = self.share(&buffers)?;
        Ok(Some((buffers, sent)))
    }

    /// Returns the size of what the devices exchange in this step.
    pub(super) fn n_bytes(&self) -> u64 {
        let step = self.step.borrow();
        let buffers = step.loss.iter().flat_map(|loss| &loss.buffers);
        let sizes = step
            .table
            .iter()
            .chain(buffers)
            .map(|tensor| tensor.numel() * tensor.kind().elt_size_in_bytes());
        sizes.sum::<usize>() as u64
    }

    /// Blames the slices whose outputs are not finite, because they spoil the loss of all others. Every device must call it.
    pub(super) fn require_finite(&self) -> Result<(), StepError> {
        let Some(table) = &self.step.borrow().table else {
            return Ok(());
        };
        let by_slice = Vec::from_iter(
            self.hosted
                .iter()
                .map(|&slice| (slice, rows_of(table, slice).view([-1]))),
        );
        self.summation
            .require_finite("the output", &table.view([-1]), &by_slice)
    }

    fn exchange(&self, hosted: &[(Slice, Tensor)]) -> Result<Tensor, TorchError> {
        let (_, first) = &hosted[0];
        let [n_rows, width] = [0, 1].map(|dim| first.size()[dim]);
        let is_alone = self.group().size() == 1;

        // A trial step has only one rank of the batch. Its rows are rotated for the others, because a loss may fail on duplicates.
        if is_alone && hosted.len() == 1 {
            let ranks = (0..self.n_images / n_rows).map(|rank| first.roll(rank, 1));
            return Ok(Tensor::cat(&Vec::from_iter(ranks), 0));
        }

        let table = Tensor::zeros([self.n_images, width], (first.kind(), first.device()));
        for (slice, rows) in hosted {
            rows_of(&table, *slice).copy_(rows);
        }
        self.waits.during(table.device(), || self.share(&table)?.wait())?;
        Ok(table)
    }

    /// Only one device has set any bit of an element, so a sum of integers copies it.
    fn share(&self, tensor: &Tensor) -> Result<Handle, TorchError> {
        self.group()
            .all_reduce(&tensor.view([-1]).view_dtype(Kind::Int), ReduceOp::Sum)
    }

    fn group(&self) -> &dyn Collective {
        &*self.summation.group
    }
}

pub(super) fn is_first(slice: Slice) -> bool {
    slice.positions().start == 0
}

fn rows_of(table: &Tensor, slice: Slice) -> Tensor {
    table.narrow(0, slice.positions().start as i64, slice.n_images().into())
}
