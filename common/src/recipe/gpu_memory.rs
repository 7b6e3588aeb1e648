//! Estimates the memory that a training step needs on a GPU, for `m2t doctor`, the automatic batch and the size of slices.
//!
//! The constants are fitted to the peaks of libtorch's allocator, which `cargo xtask bench gpu-counts` prints beside the estimate.
//! Checks and the trial step need no more than a step.

use std::ffi::OsString;
use std::ops::RangeInclusive;

use super::{Distillation, Dtype, Method, Model, OptimizerKind, Recipe, TeacherFacts, ViewKinds};

/// For what libtorch's allocator does not count: the CUDA context, NCCL's buffers and cuDNN's workspace. It is not measured.
pub const ALLOWANCE: u64 = 1536 << 20;
/// The most that a GPU spends on separate gradients for further slices, unless it is deterministic.
pub const SEPARATE_GRADIENT_BYTES: u64 = 128 << 20;
/// Environment variable with the MiB that resident images may take, instead of what the step leaves.
pub const ROOM_VARIABLE: &str = "M2T_GPU_IMAGES_MIB";

/// Copies of the parameters: student and teacher, both also in 16 bits, the optimizer's buffers, a gradient and its mean.
const PARAMETER_COPIES: f64 = 7.0;
/// Muon's steps, in 16 bits. Its other tensors exist only while the activations do not.
const MUON_COPIES: f64 = 0.5;
/// The backward pass keeps the input and the output of each norm.
const KEPT_PER_ACTIVATION: f64 = 2.0;
/// Scores, their softmax, the gradients of both, and a temporary copy.
const SCORE_COPIES: f64 = 5.0;
/// LeJEPA's phases, with sine and cosine, and their gradients.
const PHASE_COPIES: f64 = 6.5;
/// For the views, and the temporary tensors of the first layers.
const BYTES_PER_PIXEL: f64 = 130.0;
/// For a view that waits: its values in float32, and the bytes of this step and of the next.
const WAITING_BYTES_PER_PIXEL: f64 = 18.0;
/// The float32 weights of a ViT-L. They stand in for a frozen teacher, whose size a recipe does not record.
const LARGE_TEACHER_BYTES: u64 = 1160 << 20;

/// What decides the memory of a step, apart from the images in a slice.
#[derive(Clone, Copy, Debug)]
pub struct GpuStep {
    parameter_bytes: f64,
    /// For an image of the slice that is being computed, and for one of another slice.
    image_bytes: f64,
    waiting_image_bytes: f64,
    /// For a loss that sees the whole batch, whatever the slices are.
    loss_bytes: f64,
    /// The slices that the GPU hosts.
    pub n_slices: u64,
    /// Whether it computes them in one pass, as synchronised norms need.
    pub joins_slices: bool,
    /// Whether it keeps the gradient of each slice, however large.
    pub is_deterministic: bool,
    /// The float32 weights of a frozen teacher, which stay on the GPU.
    pub teacher_bytes: u64,
    pub optimizer: OptimizerKind,
}

#[derive(Debug, thiserror::Error)]
#[error("{ROOM_VARIABLE} is {0:?}; set it to a number of MiB, such as 4096")]
pub struct RoomError(String);

impl GpuStep {
    /// The slices that a GPU needs room for, so that it can take over from a lost one.
    pub const N_SLICES_AFTER_LOSS: u64 = 2;

    /// Returns a step of one slice.
    pub fn new(model: &Model, method: Method, views: &ViewKinds, pixels: u32, dtype: Dtype) -> Self {
        let area = |side| f64::from(side).powi(2);
        let per_view = |side| {
            KEPT_PER_ACTIVATION * model.n_activations(side) * dtype.activation_bytes()
                + BYTES_PER_PIXEL * area(side)
        };
        let groups = views.groups(pixels).into_iter();
        let n_pixels: f64 = groups
            .map(|group| group.numbers.len() as f64 * area(group.pixels))
            .sum();
        // `BYTES_PER_PIXEL` covers two views.
        let of_further_views = WAITING_BYTES_PER_PIXEL * (n_pixels - 2.0 * area(pixels));

        Self {
            parameter_bytes: super::state_size::n_parameters(model, method, views) as f64
                * dtype.parameter_bytes(),
            image_bytes: views.at_once(method, pixels, per_view) + of_further_views,
            waiting_image_bytes: WAITING_BYTES_PER_PIXEL * n_pixels,
            loss_bytes: 0.0,
            n_slices: 1,
            joins_slices: false,
            is_deterministic: false,
            teacher_bytes: 0,
            optimizer: OptimizerKind::AdamW,
        }
    }

    /// Returns the step of a GPU that has taken over another rank, if the recipe has one.
    pub fn of(recipe: &Recipe) -> Self {
        let training = &recipe.training;
        let has_teacher_network = training
            .distill
            .as_ref()
            .and_then(Distillation::framing)
            .is_some();

        Self {
            n_slices: Self::N_SLICES_AFTER_LOSS.min(training.world.into()),
            joins_slices: recipe.synchronised_norms().any(),
            is_deterministic: recipe.run.deterministic,
            optimizer: training.optimizer,
            teacher_bytes: if has_teacher_network {
                LARGE_TEACHER_BYTES
            } else {
                0
            },
            ..Self::new(
                &recipe.model,
                recipe.method(),
                &training.views,
                training.pixels,
                training.dtype,
            )
            .with_loss(recipe, &training.views)
        }
    }

    /// Adds what a loss on the whole batch takes: the activations of all `views` at once, the gathered outputs, and matrices of scores.
    #[must_use]
    pub(super) fn with_loss(mut self, recipe: &Recipe, views: &ViewKinds) -> Self {
        if !recipe.gathers_outputs(recipe.training.world) {
            return self;
        }
        let training = &recipe.training;
        let at_once = Self::new(
            &recipe.model,
            Method::InfonceStudent,
            views,
            training.pixels,
            training.dtype,
        );
        self.image_bytes = at_once.image_bytes;

        let state = recipe.loss_state();
        let n_state: f64 = state
            .iter()
            .map(|own| own.shape.iter().product::<i64>() as f64)
            .sum();
        let n_copies = if recipe.method() == Method::Lejepa {
            PHASE_COPIES
        } else {
            SCORE_COPIES
        };
        self.loss_bytes = (n_copies * recipe.n_scores(views) + PARAMETER_COPIES * n_state)
            * training.dtype.parameter_bytes();
        self
    }

    /// Returns the bytes that a card needs for slices of `n_images`, with the [`ALLOWANCE`].
    pub fn bytes(&self, n_images: u64) -> u64 {
        if self.joins_slices && self.n_slices > 1 {
            return Self { n_slices: 1, ..*self }.bytes(n_images.saturating_mul(self.n_slices));
        }

        let n_further = self.n_slices.saturating_sub(1) as f64;
        let mut further_gradients = n_further * self.parameter_bytes;
        if !self.is_deterministic {
            further_gradients = further_gradients.min(SEPARATE_GRADIENT_BYTES as f64);
        }

        let n_copies = PARAMETER_COPIES + MUON_COPIES * f64::from(self.optimizer == OptimizerKind::Muon);
        let weights = n_copies * self.parameter_bytes + self.teacher_bytes as f64;
        let images = n_images as f64 * (self.image_bytes + n_further * self.waiting_image_bytes);
        ALLOWANCE.saturating_add((weights + further_gradients + images + self.loss_bytes) as u64)
    }

    /// Returns the largest of `sizes` for the slices of a GPU that has `memory` bytes, and hosts `n_hosted` images.
    pub fn largest_slice(self, sizes: RangeInclusive<u32>, n_hosted: u64, memory: u64) -> Option<u32> {
        sizes.rev().find(|&n_images| {
            let n_slices = n_hosted.div_ceil(n_images.into()).max(self.n_slices);
            Self { n_slices, ..self }.bytes(n_images.into()) <= memory
        })
    }
}

/// Returns the bytes that images may take on a GPU with so much `memory`, whose slices have these sizes. `typed` is the value of
/// [`ROOM_VARIABLE`].
///
/// The estimate of a step counts twice. That leaves room for checks, evaluations and cuDNN's fastest algorithms.
pub fn room_for_images(
    recipe: &Recipe,
    memory: u64,
    slices: &[u32],
    typed: Option<OsString>,
) -> Result<u64, RoomError> {
    if let Some(typed) = typed.filter(|typed| !typed.is_empty()) {
        let typed = typed.to_string_lossy();
        let mib: u64 = typed.trim().parse().map_err(|_| RoomError(typed.to_string()))?;
        return Ok(mib.saturating_mul(1 << 20));
    }

    let mut step = GpuStep::of(recipe);
    step.n_slices = step.n_slices.max(slices.len() as u64);
    let rank = recipe.training.batch_per_rank();
    let n_images = slices.iter().copied().fold(rank, u32::max);
    let needed = step.bytes(n_images.into()).saturating_mul(2) - ALLOWANCE;
    Ok(memory.saturating_sub(needed))
}

/// Estimates the float32 weights of a frozen teacher, which stay on the GPU. A ViT uses each weight once per token.
pub(super) fn teacher_bytes(teacher: &TeacherFacts) -> u64 {
    let stated = teacher.backbone.as_ref().map(|backbone| backbone.n_parameters);
    stated.unwrap_or(teacher.cost.a_token as u64).saturating_mul(4)
}
