//! What a recipe says about evaluations: which encoder, and how its neighbours vote.

use derive_more::Display;
use serde::{Deserialize, Serialize};

/// The encoder that is evaluated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Display)]
#[display(rename_all = "lowercase")]
#[serde(rename_all = "lowercase")]
pub enum EncoderKind {
    /// The student's encoder, with its running statistics.
    Student,
    /// The teacher's encoder, with its running statistics. The published results are those of the teacher.
    Teacher,
    /// An encoder with its initial weights and statistics of training images: the baseline without training.
    Random,
    /// The pretrained weights with which the run began, at another image size than the run's.
    Untouched,
    /// The frozen teacher of a distillation.
    Frozen,
}

impl EncoderKind {
    /// Whether this is something that the run is compared with, and no encoder of its own.
    pub fn is_reference(self) -> bool {
        matches!(self, Self::Untouched | Self::Frozen)
    }
}

/// Parameters of the k-nearest-neighbour classifier.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct KnnSettings {
    /// Number of neighbours that vote.
    pub k: u32,
    /// T: a neighbour's weight is exp(cosine / T).
    pub temperature: f64,
}
