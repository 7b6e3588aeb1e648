//! How a run treats an encoder that was trained before.
//!
//! Statistics of augmented views in place of the imported ones harm such an encoder even if no weight changes, and
//! so do the gradients of heads that are still random. Fixed statistics avoid that, but normalise nothing on images
//! unlike those of the pretraining, and the encoder collapses. Matched statistics have neither fault.
//!
//! The defaults are those of a run from scratch.

use derive_more::Display;
use serde::{Deserialize, Serialize};

use super::is_default;
use super::keys::keys;
use crate::ids::Step;

/// The statistics by which the encoder's BatchNorm layers normalise. The heads always use those of the batch, which
/// prevents a collapse.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Display)]
#[display(rename_all = "lowercase")]
#[serde(rename_all = "lowercase")]
pub enum EncoderStatistics {
    /// Those of the batch in the student, and momentum statistics in the teacher. As published.
    #[default]
    Batch,
    /// Those that the run began with, in student and teacher. They never change.
    Fixed,
    /// As [`Self::Batch`], but the first step begins by moving each layer to the statistics of the views. It changes the
    /// layer's scale and shift with them, so that the encoder still computes the same function.
    Matched,
}

keys! {
    #[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(default)]
    pub struct WarmStart = "" in training.warm_start {
        /// "batch": the encoder's BatchNorm learns statistics from the views; "fixed": it keeps those that the run began with;
        /// "matched": as "batch", after it has taken those of the views without changing its function.
        encoder_statistics: EncoderStatistics = EncoderStatistics::Batch => OF_METHOD, in_head: Unused;
        /// First steps, in which only the heads learn.
        frozen_steps: u64 = 0 => OF_METHOD, bounds: 0.0..=1e9, in_head: Unused, continued: Renewed;
        /// Share of the encoder's parameters, from its first layer on, that is never trained.
        frozen_share: f64 = 0.0 => OF_METHOD, bounds: SHARE, changer: NewRun, in_head: Unused;
        /// Only runs of early releases have it: their checkpoints hold zeros for those parameters in the optimizer's buffers.
        #[serde(default, skip_serializing_if = "is_default")]
        stores_frozen_state: bool = false => OF_STATE, effect: Effect::Nothing;
        /// The encoder's learning rate, as a share of that of the predictor.
        encoder_lr_share: f64 = 1.0 => OF_METHOD, bounds: 0.0..=100.0, in_head: Unused, continued: WithOptimizer;
    }
}

impl WarmStart {
    /// Returns the encoder's share of the learning rate in the step that begins at `step`; `None` while it is frozen.
    pub fn share_at(&self, step: Step) -> Option<f64> {
        (step.0 >= self.frozen_steps).then_some(self.encoder_lr_share)
    }
}
