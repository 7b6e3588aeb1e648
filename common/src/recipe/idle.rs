//! Keys that have no effect, because of the value of another key. The digest leaves them out, and a user who changes one is told.
//!
//! Stored digests depend on this list, so a change for an existing key needs a new format of manifests.

use super::keys::{InHead, Key};
use super::schedule::LearningRateSchedule;
use super::{Dtype, Loss, OptimizerKind, Recipe, TeacherNormKind, WeightDecayOn};

impl Recipe {
    /// Returns the key whose value leaves `key` without an effect, if any does.
    pub fn idle_by(&self, key: &str) -> Option<&'static str> {
        let training = &self.training;
        let views = &training.views;
        let optimizer = training.optimizer;

        let (cause, is_idle) = match key {
            _ if training.linear.is_some() && Key::of(key).in_head == InHead::Unused => ("linear.side", true),
            "teacher_norm" | "statistics_momentum" if training.distill.is_some() => ("distill.digest", true),
            "teacher_norm" | "statistics_momentum" if self.method().has_own_targets() => ("loss", true),
            "statistics_momentum" => ("teacher_norm", training.teacher_norm == TeacherNormKind::Batch),
            "temperature" => ("loss", !training.loss.is_contrastive()),
            "loss_function" => ("loss", !training.loss.is_function()),
            "loss_sees" => ("loss", training.loss == Loss::Distance),
            "initial_loss_scale" => ("dtype", training.dtype != Dtype::Float16),
            "milestones" => (
                "lr_schedule",
                training.lr_schedule != LearningRateSchedule::Multistep,
            ),
            "warmup_epochs" => (
                "lr_schedule",
                training.lr_schedule != LearningRateSchedule::WarmupCosine,
            ),
            "adam_beta2" => ("optimizer", !optimizer.has_adamw()),
            "trust_coefficient" => ("optimizer", optimizer != OptimizerKind::Lars),
            "weight_decay_on" if optimizer == OptimizerKind::Lars => {
                ("optimizer", training.weight_decay_on != WeightDecayOn::Matrices)
            }
            "weight_decay_on" => ("optimizer", optimizer == OptimizerKind::Sgd),
            "views.small_pixels" | "views.small_crop_area" | "views.small_weight" => {
                ("views.small", views.small == 0)
            }
            "views.cutout_pixels" | "views.cutout_crop_area" | "views.hole_area" => {
                ("views.cutout", views.cutout == 0)
            }
            "views.blur_p" => ("views.small", views.small == 0 && views.cutout == 0),
            "augment.brightness" | "augment.contrast" | "augment.saturation" | "augment.hue" => {
                ("augment.jitter_p", self.augment.jitter_p == 0.0)
            }
            _ => return None,
        };
        is_idle.then_some(cause)
    }
}
