//! The buffers for the gradients of a device's slices.
//!
//! An exact sum needs each slice's gradient until the devices have agreed on the scales, and a verified step compares each. A
//! floating-point sum that nobody compares needs only two buffers: the sum so far, and the slice that is being computed. The
//! order of the additions is the same.

use m2t_common::recipe::{Reduction, RunConfig};
use m2t_torch::{TorchError, flat};
use tch::Tensor;

use crate::state::{Parameters, State, trained_part};
use crate::training::reduction::Summation;

pub(super) struct GradientBuffers {
    buffers: Vec<Parameters>,
    /// The largest |value| of each slice whose gradient is already in the sum. It shows whether that was finite.
    added: Vec<Tensor>,
}

impl GradientBuffers {
    pub(super) fn new(state: &State, n_slices: usize, run: &RunConfig, summation: &Summation) -> Self {
        // A GPU that is not deterministic computes its slices again for a check.
        let repeats_bits = run.deterministic || !state.device().is_cuda();
        let is_compared = repeats_bits && run.verify_every > 0 && summation.group.size() > 1;
        let may_share = summation.reduction == Reduction::Float && !is_compared;
        let n_buffers = if may_share { n_slices.min(2) } else { n_slices };

        let layout = &state.spec.trained;
        let trained = trained_part(&state.spec, &state.student.flat);
        let buffer = |_| Parameters::new(layout, layout.prefix(), trained.zeros_like());
        Self {
            buffers: (0..n_buffers).map(buffer).collect(),
            added: Vec::new(),
        }
    }

    /// Frees the buffer of the device's slice number `index`. Call it before each slice of a step, in order.
    pub(super) fn make_room_for(&mut self, index: usize) -> Result<(), TorchError> {
        if index < self.buffers.len() {
            self.added.clear();
            return Ok(());
        }

        let [sum, newest] = [0, 1].map(|i| &self.buffers[i].flat);
        if self.added.is_empty() {
            self.added.push(flat::largest(sum)?);
        }
        self.added.push(flat::largest(newest)?);
        Ok(sum.shallow_clone().f_add_(newest).map(drop)?)
    }

    pub(super) fn of_slice(&self, index: usize) -> &Parameters {
        &self.buffers[index.min(self.buffers.len() - 1)]
    }

    /// Whether slices of this step have used one buffer.
    pub(super) fn are_shared(&self) -> bool {
        !self.added.is_empty()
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
        let unchanged = self.parts().into_iter().skip(usize::from(self.are_shared()));
        added.chain(unchanged).collect()
    }
}
