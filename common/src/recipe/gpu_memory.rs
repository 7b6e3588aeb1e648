//! Estimates the memory that a training step needs on a GPU, for `m2t doctor` and the automatic batch.
//!
//! The constants are fitted to the peaks of libtorch's allocator, which `cargo xtask bench gpu-counts` prints beside the estimate.

use super::{Dtype, Method, Model, Recipe, TeacherFacts};

/// For what libtorch's allocator does not count: the CUDA context, NCCL's buffers and cuDNN's workspace. It is not measured.
pub const ALLOWANCE: u64 = 1536 << 20;

/// Copies of the parameters: student and teacher, both also in 16 bits, the optimizer's buffers, a gradient and its mean.
const PARAMETER_COPIES: f64 = 7.0;
/// The same during the trial step, whose state is a second one.
const COPIES_WITH_TRIAL: f64 = 11.0;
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
    /// Whether GPUs check each other. A check needs no more than a step, but the trial step before it does.
    pub is_verified: bool,
    /// The float32 weights of a frozen teacher, which stay on the GPU.
    pub teacher_bytes: u64,
}

impl GpuStep {
    pub fn of(recipe: &Recipe) -> Self {
        Self {
            model: recipe.model.clone(),
            method: recipe.method(),
            pixels: recipe.training.pixels,
            dtype: recipe.training.dtype,
            is_verified: recipe.run.verify_every > 0,
            teacher_bytes: 0,
        }
    }

    /// Returns the bytes that a card needs for slices of `n_images`, with the [`ALLOWANCE`].
    pub fn bytes(&self, n_images: u64) -> u64 {
        let parameters =
            super::state_size::n_parameters(&self.model, self.method) as f64 * self.dtype.parameter_bytes();
        let activations = self.model.n_activations(self.pixels) * self.dtype.activation_bytes();
        let per_view = KEPT_PER_ACTIVATION * activations + BYTES_PER_PIXEL * f64::from(self.pixels).powi(2);
        let n_views = n_images as f64 * self.method.n_views_at_once();

        let n_copies = if self.is_verified {
            COPIES_WITH_TRIAL
        } else {
            PARAMETER_COPIES
        };
        ALLOWANCE
            .saturating_add((n_copies * parameters + n_views * per_view + self.teacher_bytes as f64) as u64)
    }
}

/// Estimates the float32 weights of a frozen teacher, which stay on the GPU. A ViT uses each weight once per token.
pub(super) fn teacher_bytes(teacher: &TeacherFacts) -> u64 {
    let stated = teacher.backbone.as_ref().map(|backbone| backbone.n_parameters);
    stated.unwrap_or(teacher.cost.a_token as u64).saturating_mul(4)
}
