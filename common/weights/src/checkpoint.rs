//! The tensors of a checkpoint: written as `state.safetensors`, and verified when read. The folder around them belongs
//! to [`m2t_run_files::checkpoints`].

pub mod file;
mod part;
pub mod read;

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use m2t_common::protocol::manifest::{CheckpointName, FORMAT, Manifest, Origin, STATE_FILE};
use m2t_common::protocol::report::{CheckpointCost, CheckpointReport};
use m2t_common::quality::MeasureLog;
use m2t_common::recipe::Recipe;
use m2t_run_files::checkpoints::CheckpointFolder;
pub use m2t_run_files::checkpoints::find;
use m2t_system::disk_advice;

use crate::snapshot::TensorRefs;
use file::WrittenFile;
pub use part::Part;
pub use read::{find_part, manifest, read, read_part};

#[derive(Debug, thiserror::Error)]
pub enum CheckpointError {
    #[error("cannot write {}: {cause}; {}", path.display(), disk_advice(cause))]
    Write { path: PathBuf, cause: io::Error },
    #[error("cannot read the checkpoint {}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("{} is not a valid checkpoint: {problem}", path.display())]
    Damaged { path: PathBuf, problem: String },
}

#[derive(Clone, Debug)]
pub struct CheckpointMetadata {
    pub recipe: Recipe,
    pub n_samples: u64,
    pub origin: Option<Origin>,
    pub measures: MeasureLog,
}

/// Writes the tensors durably below `folder`, the run's `checkpoints/`. Calls `worked` after each tensor. The caller
/// sets the report's `stall`.
pub fn write(
    folder: &Path,
    tensors: &TensorRefs<'_>,
    metadata: &CheckpointMetadata,
    worked: fn(),
) -> Result<CheckpointReport, CheckpointError> {
    let began = Instant::now();
    let name = CheckpointName::new(tensors.step);
    let checkpoints = CheckpointFolder::at(folder);
    let written = write_folder(&checkpoints, tensors, metadata, worked).map_err(|cause| {
        let path = checkpoints.path(&name);
        CheckpointError::Write { path, cause }
    })?;

    Ok(CheckpointReport {
        name,
        step: tensors.step,
        state_digest: written.state_digest,
        is_fallback: false,
        cost: CheckpointCost {
            stall: Duration::ZERO,
            writing: began.elapsed(),
            n_bytes: written.entry.size,
        },
    })
}

fn write_folder(
    checkpoints: &CheckpointFolder,
    tensors: &TensorRefs<'_>,
    metadata: &CheckpointMetadata,
    worked: fn(),
) -> io::Result<WrittenFile> {
    let draft = checkpoints.draft(CheckpointName::new(tensors.step).as_str())?;
    let written = file::write(&draft.path().join(STATE_FILE), tensors, worked)?;

    let manifest = Manifest {
        format: FORMAT,
        step: tensors.step,
        n_samples: metadata.n_samples,
        recipe_digest: metadata.recipe.digest(),
        recipe: metadata.recipe.clone(),
        state_digest: written.state_digest.clone(),
        network_digests: Some(written.network_digests.clone()),
        files: vec![written.entry.clone()],
        chain: None,
        origin: metadata.origin.clone(),
        measures: metadata.measures.clone(),
    };

    // A group that has lost its coordinator may train on beside the generation that replaced it.
    let stored = checkpoints.manifest(&CheckpointName::new(tensors.step)).ok();
    let origins = stored
        .and_then(|stored| stored.origin)
        .zip(metadata.origin.as_ref());
    if !origins.is_some_and(|(stored, own)| stored.run == own.run && stored.generation > own.generation) {
        draft.commit(&manifest)?;
    }
    Ok(written)
}
