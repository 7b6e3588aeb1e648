//! Whose code computes an encoder on a CPU.

use serde::{Deserialize, Serialize};

/// Both compute the same function, and round differently.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CpuKernels {
    /// The convolutions and activations are libtorch's.
    #[default]
    Libtorch,
    /// m2t's own convolutions, among them Winograd's, and norms that include every activation.
    M2t,
}

impl CpuKernels {
    /// Stored recipes leave this value out, so that the digests of earlier recipes stay the same.
    pub(super) fn is_libtorch(&self) -> bool {
        *self == Self::Libtorch
    }
}
