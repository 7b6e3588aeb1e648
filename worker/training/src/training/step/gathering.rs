//! The exchange of outputs for a loss that sees the whole batch.
//!
//! ```text
//! forward (other hosted slices) ─► forward (first) ─► exchange ─► loss ─► backward (first) ─► forward and backward (each other)
//! ```
//! Only one slice has its activations in memory, so a device computes all forward passes twice but that of its first slice. Every
//! device computes the whole loss. The first slice of the batch alone contributes the gradients of the loss's parameters, and its next
//! buffers, so devices with other arithmetic keep the same state. Nothing that was exchanged counts before the step's proof.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use m2t_common::Slice;
use m2t_torch::TorchError;
use m2t_torch::collective::{Collective, ReduceOp};
use tch::{Kind, Tensor};

use crate::training::objective::whole_batch::BatchLoss;

pub(super) struct Gathering {
    group: Arc<dyn Collective>,
    pub(super) n_images: i64,
    has_first_slice: bool,
    step: RefCell<GatheredStep>,
}

#[derive(Default)]
struct GatheredStep {
    /// Of the hosted slices, until the exchange.
    rows: Vec<(Slice, Tensor)>,
    table: Option<Tensor>,
    loss: Option<Rc<BatchLoss>>,
    /// The next buffers of the loss, as the commit takes them.
    buffers: Option<Tensor>,
    /// Whether slices are computed again for a check.
    is_checking: bool,
}

impl Gathering {
    pub(super) fn new(group: Arc<dyn Collective>, n_images: u64, hosted: &[Slice]) -> Self {
        Self {
            group,
            n_images: n_images as i64,
            has_first_slice: hosted.iter().any(|slice| is_first(*slice)),
            step: RefCell::default(),
        }
    }

    pub(super) fn begin(&self) {
        self.step.take();
    }

    pub(super) fn add(&self, slice: Slice, rows: Tensor) {
        self.step.borrow_mut().rows.push((slice, rows));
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
        let is_new = step.table.is_none();
        if is_new {
            step.rows.push((slice, rows.shallow_clone()));
            step.table = Some(self.exchange(&std::mem::take(&mut step.rows))?);
        }
        let table = step.table.as_ref().expect("it was just exchanged");
        let loss = Rc::clone(step.loss.get_or_insert_with(|| Rc::new(compute(table))));

        if let Some(own) = loss.buffers.as_ref().filter(|_| is_new) {
            let is_source = self.has_first_slice || self.group.size() == 1;
            step.buffers = Some(self.share(if is_source {
                own.shallow_clone()
            } else {
                own.zeros_like()
            })?);
        }

        // A check compares what the step has used with what it computes again.
        let (rows, buffers) = match step.is_checking {
            true => (rows, &loss.buffers),
            false => (rows_of(table, slice), &step.buffers),
        };
        let buffers = buffers
            .iter()
            .filter(|_| is_first(slice))
            .map(Tensor::shallow_clone);
        let exchanged = [rows].into_iter().chain(buffers).collect();
        Ok((loss, exchanged))
    }

    pub(super) fn buffers(&self) -> Option<Tensor> {
        self.step.borrow().buffers.as_ref().map(Tensor::shallow_clone)
    }

    fn exchange(&self, hosted: &[(Slice, Tensor)]) -> Result<Tensor, TorchError> {
        let (_, first) = &hosted[0];
        let [n_rows, width] = [0, 1].map(|dim| first.size()[dim]);
        // A trial step has one rank of the batch, which then stands for all.
        let table = match self.group.size() {
            1 => first
                .repeat([(self.n_images + n_rows - 1) / n_rows, 1])
                .narrow(0, 0, self.n_images),
            _ => first.new_zeros([self.n_images, width], (first.kind(), first.device())),
        };

        for (slice, rows) in hosted {
            rows_of(&table, *slice).copy_(rows);
        }
        self.share(table)
    }

    /// Only one device has set any bit of an element, so a sum of integers copies it.
    fn share(&self, tensor: Tensor) -> Result<Tensor, TorchError> {
        if self.group.size() > 1 {
            self.group
                .all_reduce(&tensor.view([-1]).view_dtype(Kind::Int), ReduceOp::Sum)?
                .wait()?;
        }
        Ok(tensor)
    }
}

pub(super) fn is_first(slice: Slice) -> bool {
    slice.positions().start == 0
}

fn rows_of(table: &Tensor, slice: Slice) -> Tensor {
    table.narrow(0, slice.positions().start as i64, slice.n_images().into())
}
