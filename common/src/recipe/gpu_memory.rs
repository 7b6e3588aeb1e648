//! Estimates the memory that a training step needs on a GPU, for `m2t doctor` and the automatic batch.
//!
//! The constants are fitted to the peaks of libtorch's allocator, which `cargo xtask bench gpu-counts` prints beside the estimate.

use super::{Dtype, Method, Model, Recipe};

/// For what libtorch's allocator does not count: the CUDA context, NCCL's buffers and cuDNN's workspace. It is not measured.
pub const ALLOWANCE: u64 = 1536 << 20;

/// Copies of the parameters: student, teacher, optimizer and gradients, and the same for the trial step.
const PARAMETER_COPIES: f64 = 11.0;
/// The backward pass keeps the input and the output of each norm.
const KEPT_PER_ACTIVATION: f64 = 2.0;
/// For the views, and the temporary tensors of the first layers.
const BYTES_PER_PIXEL: f64 = 130.0;

/// What decides the memory of a step, apart from its number of images.
#[derive(Clone, Debug)]
pub struct GpuStep {
    pub model: Model,
    pub method: Method,
    pub pixels: u32,
    pub dtype: Dtype,
}

impl GpuStep {
    pub fn of(recipe: &Recipe) -> Self {
        Self {
            model: recipe.model.clone(),
            method: recipe.method(),
            pixels: recipe.training.pixels,
            dtype: recipe.training.dtype,
        }
    }

    /// Returns the bytes that a card needs for slices of `n_images`, with the [`ALLOWANCE`].
    pub fn bytes(&self, n_images: u64) -> u64 {
        let parameters =
            super::state_size::n_parameters(&self.model, self.method) as f64 * self.dtype.parameter_bytes();
        let activations = self.model.n_activations(self.pixels) * self.dtype.activation_bytes();
        let per_view = KEPT_PER_ACTIVATION * activations + BYTES_PER_PIXEL * f64::from(self.pixels).powi(2);
        let n_views = n_images as f64 * self.method.n_views_at_once();

        ALLOWANCE.saturating_add((PARAMETER_COPIES * parameters + n_views * per_view) as u64)
    }
}
