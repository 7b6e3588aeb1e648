//! Writes checkpoints, and loads them into a state.

mod load;

use std::path::Path;

use m2t_common::protocol::report::CheckpointReport;
pub use m2t_weights::checkpoint::{CheckpointError, CheckpointMetadata, find, manifest, read};
use m2t_weights::snapshot::TensorRefs;

use crate::progress;
pub use load::{LoadError, load};

/// Writes the tensors durably below `folder`, the run's `checkpoints/`, and counts as progress.
pub fn write(
    folder: &Path,
    tensors: &TensorRefs<'_>,
    metadata: &CheckpointMetadata,
) -> Result<CheckpointReport, CheckpointError> {
    m2t_weights::checkpoint::write(folder, tensors, metadata, progress::made)
}

#[cfg(test)]
mod tests;
