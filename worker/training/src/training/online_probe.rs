//! Feeds the [`OnlineProbe`] during a step.
//!
//! The devices exchange features instead of gradients: each fills in its own rows of a matrix of zeros, and an all-reduce adds
//! them up. That sum is exact, so every device takes the same step on the same examples, wherever the ranks are. It travels beside
//! the step's other sums.

use m2t_common::Slice;
use m2t_encoder::state::OnlineProbe;
use m2t_torch::TorchError;
use m2t_torch::collective::{Collective, Handle, ReduceOp};
use m2t_torch::stream::upload;
use tch::Tensor;

use super::slice_images::SliceImages;

/// The probe learns from at most so many images of a batch, which bounds its traffic and its cost on each device.
const MOST_EXAMPLES: u64 = 1024;

/// What [`OnlineProbe::learn`] gets of one batch: the images at every `stride`-th position.
#[derive(Debug)]
pub struct Examples {
    pub rows: Tensor,
    stride: u64,
}

impl Examples {
    /// Returns zeros for a batch of `n_images`.
    pub fn blank(probe: &OnlineProbe, n_images: u64) -> Self {
        let stride = n_images.div_ceil(MOST_EXAMPLES);
        let shape = [n_images.div_ceil(stride) as i64, probe.shape()[1]];
        Self {
            rows: Tensor::zeros(shape, (probe.table.kind(), probe.table.device())),
            stride,
        }
    }

    /// Fills in the rows of a slice from its features [B, d] and its [`classes`].
    pub fn fill(&mut self, slice: Slice, features: &Tensor, classes: &[f32]) {
        let first_row = slice.positions().start.div_ceil(self.stride);
        let n_skipped = first_row * self.stride - slice.positions().start;
        let taken = classes.iter().skip(n_skipped as usize);
        let classes = Vec::from_iter(taken.step_by(self.stride as usize).copied());
        if classes.is_empty() {
            return;
        }

        let own = self.rows.narrow(0, first_row as i64, classes.len() as i64);
        let features = features.slice(0, n_skipped as i64, None, self.stride as i64);
        own.slice(1, 0, -1, 1).copy_(&features);
        own.select(1, -1).copy_(&upload(&classes, own.device()));
    }

    /// Starts to exchange the rows with the other devices.
    pub fn share(&self, group: &dyn Collective) -> Result<Handle, TorchError> {
        group.all_reduce(&self.rows, ReduceOp::Sum)
    }

    pub fn n_bytes(&self) -> u64 {
        (self.rows.numel() * self.rows.kind().elt_size_in_bytes()) as u64
    }
}

/// Returns the class of each image, counted from 1, or 0 for an image without one.
pub fn classes(images: &SliceImages<'_>) -> Vec<f32> {
    // If there are images without a class, the index has given them the number 0.
    let first = u32::from(images.index.n_class_folders() == images.index.n_classes());
    Vec::from_iter(images.classes().into_iter().map(|class| (class + first) as f32))
}

#[cfg(test)]
mod tests {
    use tch::{Device, Kind};

    use super::*;

    #[test]
    fn the_examples_of_a_large_batch_do_not_depend_on_its_slices() {
        let n = 2 * MOST_EXAMPLES + 2;
        let probe = OnlineProbe::new(2, 1, (Kind::Float, Device::Cpu));
        let features = Tensor::arange(n as i64, (Kind::Float, Device::Cpu)).view([-1, 1]);
        let classes = Vec::from_iter((0..n).map(|position| (position % 2) as f32));
        let filled = |cuts: &[u64]| {
            let mut examples = Examples::blank(&probe, n);
            for cut in cuts.windows(2) {
                let own = features.slice(0, cut[0] as i64, cut[1] as i64, 1);
                let slice = Slice::new(cut[0]..cut[1], 2);
                examples.fill(slice, &own, &classes[cut[0] as usize..cut[1] as usize]);
            }
            examples.rows
        };

        let whole = filled(&[0, n]);
        assert_eq!(whole.size(), [684, 2]);
        assert!(whole.get(683).equal(&Tensor::from_slice(&[2049f32, 1.0])));
        assert!(whole.equal(&filled(&[0, 4, 6, 11, 1000, n])));
    }
}
