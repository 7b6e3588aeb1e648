//! The one setting in which Momentum² Teacher differs from BYOL.

use serde::{Deserialize, Serialize};

/// The statistics by which the teacher's BatchNorm layers normalise during training.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TeacherNormKind {
    /// Those of the rank's images, blended with their history. As published.
    #[default]
    Momentum,
    /// Those of the rank's images alone, as in the student. The running statistics serve evaluations only.
    Batch,
}

impl TeacherNormKind {
    /// Stored recipes leave this value out, so that the digests of earlier recipes stay the same.
    pub(super) fn is_momentum(&self) -> bool {
        *self == Self::Momentum
    }
}
