//! The most bytes that a checkpoint of a recipe can have. The coordinator takes no more from a machine.

use super::{
    Distillation, Dtype, LossTensor, Method, Model, Recipe, RecipeError, TeacherStatistics, ViewKinds,
};
use crate::network::ProjectorKind;

/// More than the name, shape and position of a tensor take in the file's header.
const HEADER_BYTES_A_TENSOR: u64 = 160;
/// Every device holds the whole state. That of a ViT-g with AdamW has 17 GiB.
const LARGEST_STATE_GIB: u64 = 32;

/// The size of a part of a network.
#[derive(Clone, Copy, Default)]
struct Counts {
    n_parameters: u64,
    /// Of all its BatchNorm layers.
    n_channels: u64,
    /// Convolutions and linear layers. Each has a BatchNorm layer at most.
    n_layers: u64,
}

impl Counts {
    /// Adds a layer whose outputs are normalised.
    fn and_normalised(self, n_weights: u64, n_outputs: u64) -> Self {
        Self {
            n_channels: self.n_channels + n_outputs,
            ..self.and_plain(n_weights + 2 * n_outputs)
        }
    }

    fn and_plain(self, n_weights: u64) -> Self {
        Self {
            n_parameters: self.n_parameters + n_weights,
            n_layers: self.n_layers + 1,
            ..self
        }
    }

    /// Adds at least the head on a map of two parts. The map of a built-in network has at most twice as many channels as its features.
    fn and_patch_head(self, model: &Model) -> Self {
        let stated = model.module().and_then(|module| module.map_width);
        let n_inputs = stated.map_or(2 * model.feature_width().unsigned_abs(), u64::from);
        let n_weights = (n_inputs + 2) * Distillation::PATCH_WIDTH.unsigned_abs();
        self.and_normalised(0, n_inputs).and_plain(n_weights)
    }

    fn and_projector(mut self, model: &Model) -> Self {
        let [hidden, low] = [model.hidden_dim, model.low_dim].map(u64::from);
        let inputs = [model.feature_width().unsigned_abs(), hidden].into_iter();
        for n_inputs in inputs.take((model.projector_layers as usize).saturating_sub(1)) {
            self = match model.projector_kind {
                ProjectorKind::Dino => self.and_plain((n_inputs + 1) * hidden),
                ProjectorKind::Byol | ProjectorKind::Simclr => {
                    self.and_normalised((n_inputs + 1) * hidden, hidden)
                }
            };
        }
        match model.projector_kind {
            ProjectorKind::Simclr => self.and_normalised((hidden + 1) * low, low),
            ProjectorKind::Byol | ProjectorKind::Dino => self.and_plain((hidden + 1) * low),
        }
    }

    fn and_predictor(self, model: &Model) -> Self {
        let [hidden, low] = [model.hidden_dim, model.low_dim].map(u64::from);
        self.and_normalised((low + 1) * hidden, hidden)
            .and_plain((hidden + 1) * low)
    }
}

impl Recipe {
    /// The largest online probe, as classes times features.
    pub const MOST_PROBE_WEIGHTS: u64 = 1 << 24;

    /// Like [`Self::most_state_bytes`], with room for the largest online probe. Its size depends on the data.
    pub fn most_checkpoint_bytes(&self) -> u64 {
        // Four copies cover the weights, Adam's two moments, and the biases and statistics.
        let of_probe = 4 * Self::MOST_PROBE_WEIGHTS * self.training.dtype.parameter_bytes() as u64;
        self.most_state_bytes().saturating_add(of_probe)
    }

    /// Returns an upper bound on the size of `state.safetensors` without an online probe. It exceeds the size by a part of the header, and by
    /// the optimizer's buffers for frozen layers.
    pub fn most_state_bytes(&self) -> u64 {
        let [student, teacher] = self.student_and_teacher();
        let n_sets = match self.training.teacher_statistics {
            TeacherStatistics::Global => 1,
            TeacherStatistics::Local => u64::from(self.training.world),
        };

        // The optimizer has buffers for each of the student's parameters. A channel has a mean and a variance.
        let n_copies = 1 + self.training.optimizer.buffers().len() as u64;
        let n_parameters = n_copies * student.n_parameters + teacher.n_parameters;
        let n_statistics = 2 * n_sets * (student.n_channels + teacher.n_channels);
        let n_tensors = ((n_copies + 1) * 4 + 2 * 2 * n_sets) * student.n_layers;

        let n_bytes = self.training.dtype.parameter_bytes() as u64;
        let of_backbone = self
            .model
            .summary()
            .map_or(0, |backbone| backbone.n_bytes + n_tensors * backbone.longest_name);
        // Counts the buffers of a loss as parameters.
        let of_loss = |tensor: &LossTensor| {
            n_copies * (tensor.shape.iter().product::<i64>() as u64 + HEADER_BYTES_A_TENSOR)
        };
        let n_of_loss: u64 = self.loss_state().iter().map(of_loss).sum();
        (n_parameters + n_statistics + n_of_loss).saturating_mul(n_bytes)
            + n_tensors * HEADER_BYTES_A_TENSOR
            + of_backbone
    }

    /// Refuses a network that is too large to train.
    pub fn check_size(&self) -> Result<(), RecipeError> {
        let size = self.most_state_bytes().div_ceil(1 << 30);
        if size > LARGEST_STATE_GIB {
            return Err(RecipeError::Argument(format!(
                "the weights and the optimizer's buffers would take {size} GiB on each device, and the limit is \
                 {LARGEST_STATE_GIB} GiB; choose a smaller network, or lower channels, hidden_dim or low_dim"
            )));
        }
        Ok(())
    }

    /// Whether the state holds a backbone. That of a linear evaluation has only the head.
    pub fn trains_backbone(&self) -> bool {
        self.model.backbone.is_some() && self.training.linear.is_none()
    }

    /// Returns the number of parameters that a run trains.
    pub fn n_parameters(&self) -> u64 {
        self.student_and_teacher()[0].n_parameters
    }

    fn student_and_teacher(&self) -> [Counts; 2] {
        let model = &self.model;
        let width = model.feature_width().unsigned_abs();
        if let Some(linear) = &self.training.linear {
            let n_weights =
                |has_patches: bool| (width * (1 + u64::from(has_patches)) + 1) * u64::from(linear.classes);
            let norm = Counts::default().and_normalised(0, width * (1 + u64::from(linear.patches)));
            let heads = if linear.is_grid() {
                linear
                    .heads()
                    .fold(norm, |all, head| all.and_plain(n_weights(head.has_patches)))
            } else {
                norm.and_plain(n_weights(false))
            };
            return [heads, Counts::default()];
        }

        let n_predictors = usize::from(self.has_predictor()) * self.view_groups().len();
        let both = student_and_teacher(model, n_predictors);
        if self.has_patch_loss() {
            both.map(|counts| counts.and_patch_head(model))
        } else {
            both
        }
    }
}

/// Returns the number of parameters that `method` trains, with those of the heads.
pub(super) fn n_parameters(model: &Model, method: Method, views: &ViewKinds) -> u64 {
    let n_predictors = usize::from(method.has_momentum_teacher()) * views.groups(0).len();
    student_and_teacher(model, n_predictors)[0].n_parameters
}

pub(super) fn n_encoder_parameters(model: &Model) -> u64 {
    encoder(model).n_parameters
}

fn encoder(model: &Model) -> Counts {
    let mut encoder = Counts::default();
    if let Some(backbone) = model.summary() {
        encoder = Counts {
            n_parameters: backbone.n_parameters,
            n_channels: backbone.n_channels,
            n_layers: backbone.n_tensors,
        };
    }
    for convolution in model.convolutions() {
        let n_weights = convolution.shape.n_weights();
        let n_outputs = convolution.shape.to.unsigned_abs();
        encoder = match convolution.norm {
            Some(_) => encoder.and_normalised(n_weights, n_outputs),
            None => encoder.and_plain(n_weights + n_outputs),
        };
    }
    encoder
}

fn student_and_teacher(model: &Model, n_predictors: usize) -> [Counts; 2] {
    let teacher = encoder(model).and_projector(model);
    let student = (0..n_predictors).fold(teacher, |counts, _| counts.and_predictor(model));
    [student, teacher]
}

impl Dtype {
    pub fn parameter_bytes(self) -> f64 {
        self.activation_bytes().max(4.0)
    }

    pub fn activation_bytes(self) -> f64 {
        match self {
            Self::Float64 => 8.0,
            Self::Float32 => 4.0,
            Self::Bfloat16 | Self::Float16 => 2.0,
        }
    }
}
