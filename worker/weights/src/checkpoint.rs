//! Checkpoints on disk: written under a temporary name, renamed once complete and synced, verified when read.
//!
//! A folder such as `checkpoints/step-000000400` has `state.safetensors` and, written last, `manifest.json`
//! with sizes and digests.

pub mod file;
pub mod read;

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use m2t_common::manifest::{CheckpointName, FORMAT, MANIFEST_FILE, Manifest, STATE_FILE};
use m2t_common::recipe::Recipe;
use m2t_common::report::{CheckpointCost, CheckpointReport};
use m2t_system::{disk_advice, sync_folder};

use crate::snapshot::TensorRefs;
use file::WrittenFile;
pub use read::{manifest, read};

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
    let beside = folder.join(format!(".{name}.tmp"));
    let target = folder.join(name.as_str());
    // The output folder around `folder` is not made: it may be on a disk which is not mounted.
    let written = tolerate(ErrorKind::AlreadyExists, fs::create_dir(folder))
        .and_then(|()| write_folder(&beside, tensors, metadata, worked))
        .and_then(|written| put_in_place(&beside, &target, folder).map(|()| written))
        .map_err(|cause| {
            // A partial checkpoint would keep a full disk full.
            let _ = fs::remove_dir_all(&beside);
            CheckpointError::Write { path: target, cause }
        })?;
    Ok(CheckpointReport {
        name,
        step: tensors.step,
        state_digest: written.state_digest,
        cost: CheckpointCost {
            stall: Duration::ZERO,
            writing: began.elapsed(),
            n_bytes: written.entry.size,
        },
    })
}

/// Treats one kind of error as success.
fn tolerate(kind: ErrorKind, result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == kind { Ok(()) } else { Err(error) })
}

fn write_folder(
    folder: &Path,
    tensors: &TensorRefs<'_>,
    metadata: &CheckpointMetadata,
    worked: fn(),
) -> io::Result<WrittenFile> {
    // An earlier attempt may have left this folder.
    tolerate(ErrorKind::NotFound, fs::remove_dir_all(folder))?;
    fs::create_dir(folder)?;
    let written = file::write(&folder.join(STATE_FILE), tensors, worked)?;
    let manifest = Manifest {
        format: FORMAT,
        step: tensors.step,
        n_samples: metadata.n_samples,
        recipe_digest: metadata.recipe.digest(),
        recipe: metadata.recipe.clone(),
        state_digest: written.state_digest.clone(),
        files: vec![written.entry.clone()],
        chain: None,
    };
    let file = folder.join(MANIFEST_FILE);
    fs::write(&file, serde_json::to_vec_pretty(&manifest)?)?;
    File::open(&file)?.sync_all()?;
    sync_folder(folder)?;
    Ok(written)
}

fn put_in_place(beside: &Path, target: &Path, folder: &Path) -> io::Result<()> {
    // A generation that broke later may have written this step already, with the same state to the bit.
    // That folder is renamed, not emptied in place, because the coordinator may be adding to its manifest.
    let earlier = beside.with_extension("earlier");
    let _ = fs::remove_dir_all(&earlier);
    tolerate(ErrorKind::NotFound, fs::rename(target, &earlier))?;
    fs::rename(beside, target)?;
    let _ = fs::remove_dir_all(&earlier);
    sync_folder(folder)
}

/// Returns the checkpoint meant by `path`: the folder itself, or the newest one of a run's output folder.
pub fn find(path: &Path) -> PathBuf {
    if path.join(MANIFEST_FILE).exists() {
        return path.to_owned();
    }
    let names = |folder: PathBuf| {
        let entries = fs::read_dir(&folder).ok()?;
        let names = entries
            .flatten()
            .filter_map(|e| CheckpointName::parse(&e.file_name().to_string_lossy()));
        names.max().map(|name| folder.join(name.as_str()))
    };
    names(path.join("checkpoints"))
        .or_else(|| names(path.to_owned()))
        .unwrap_or_else(|| path.to_owned())
}
