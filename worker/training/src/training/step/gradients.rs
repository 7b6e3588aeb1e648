//! The buffers for the gradients of a device's slices.
//!
//! An exact sum needs each slice's gradient until the devices have agreed on the scales, and a verified step compares each.
//! Otherwise any number of slices can share two buffers: the sum so far, and the slice that is being computed. The first also
//! receives the mean over all devices, so a device that takes over further slices needs no more memory for their gradients.
//!
//! A floating-point sum has the same bits either way. A GPU that is not deterministic promises no bits, so it also adds large
//! gradients this way before an exact sum.

use m2t_common::recipe::gpu_memory::SEPARATE_GRADIENT_BYTES;
use m2t_common::recipe::{Reduction, RunConfig};
use m2t_encoder::state::{Parameters, State, trained_part};
use m2t_torch::{TorchError, flat};
use tch::Tensor;

use crate::training::reduction::{Summation, Terms};

pub(super) struct GradientBuffers {
    buffers: Vec<Parameters>,
    are_shared: bool,
    /// The largest |value| of each slice whose gradient is already in the sum. It shows whether that was finite.
    added: Vec<Tensor>,
}

impl GradientBuffers {
    pub(super) fn new(state: &State, n_slices: usize, run: &RunConfig, summation: &Summation) -> Self {
        let trained = trained_part(&state.spec, &state.student.flat);
        let n_further_bytes = (n_slices - 1) * trained.numel() * trained.kind().elt_size_in_bytes();
        let are_large = n_further_bytes as u64 > SEPARATE_GRADIENT_BYTES;

        // A GPU that is not deterministic computes its slices again for a check.
        let repeats_bits = run.repeats_bits(state.device().is_cuda());
        let is_compared = repeats_bits && run.verify_every > 0 && summation.group.size() > 1;
        let may_add = summation.reduction == Reduction::Float || (are_large && !repeats_bits);
        let are_shared = n_slices > 1 && may_add && !is_compared;

        let layout = &state.spec.trained;
        let buffer = |_| Parameters::new(layout, layout.prefix(), trained.zeros_like());
        let n_buffers = if are_shared { 2 } else { n_slices };
        Self {
            buffers: (0..n_buffers).map(buffer).collect(),
            are_shared,
            added: Vec::new(),
        }
    }

    /// Frees the buffer of the device's slice number `index`. Call it before each slice of a step, in order.
    pub(super) fn make_room_for(&mut self, index: usize) -> Result<(), TorchError> {
        if index == 0 || !self.are_shared {
            self.added.clear();
            return Ok(());
        }

        let previous = self.of_slice(index - 1).flat.shallow_clone();
        self.added.push(flat::largest(&previous)?);
        if index > 1 {
            let _ = self.buffers[0].flat.f_add_(&previous)?;
        }
        Ok(())
    }

    pub(super) fn of_slice(&self, index: usize) -> &Parameters {
        &self.buffers[index.min(self.buffers.len() - 1)]
    }

    /// Whether the slices lose their own gradients in the course of a step.
    pub(super) fn are_shared(&self) -> bool {
        self.are_shared
    }

    /// Returns the parts, with a place for their mean.
    pub(super) fn terms(&self, summation: &Summation) -> Terms {
        let parts = self.parts();
        let first = &parts[0];

        // A GPU that has the only slice needs no second copy of its gradient.
        let is_only_term = parts.len() == 1 && summation.group.size() == 1;
        let is_the_mean = is_only_term && first.device().is_cuda() && summation.reduction == Reduction::Float;
        let result = if self.are_shared || is_the_mean {
            first.shallow_clone()
        } else {
            first.empty_like()
        };
        Terms { parts, result }
    }

    /// Returns flat vectors whose sum is the gradient of all slices.
    pub(super) fn parts(&self) -> Vec<Tensor> {
        self.buffers
            .iter()
            .map(|buffer| buffer.flat.shallow_clone())
            .collect()
    }

    /// Returns a vector for each slice that is finite if its gradient is.
    pub(super) fn witnesses(&self) -> Vec<Tensor> {
        let added = self.added.iter().map(Tensor::shallow_clone);
        let unchanged = self.parts().into_iter().skip(usize::from(self.are_shared));
        added.chain(unchanged).collect()
    }
}
