//! Which checkpoint a path means.

use std::path::{Path, PathBuf};

use m2t_common::Step;
use m2t_common::protocol::manifest::MANIFEST_FILE;

use super::{CHECKPOINTS, CheckpointFolder, VerifyDepth};

/// Returns `path` if it is a checkpoint. For a run, or its folder of checkpoints, returns the newest checkpoint that
/// verifies, and warns of each newer one. If none does, returns the newest or `path`, and reading that says why.
pub fn find(path: &Path) -> PathBuf {
    if is_checkpoint(path) {
        return path.to_owned();
    }
    let folders = [CheckpointFolder::of(path), CheckpointFolder::at(path)];
    folders.iter().find_map(newest).unwrap_or_else(|| path.to_owned())
}

pub fn is_checkpoint(path: &Path) -> bool {
    path.join(MANIFEST_FILE).exists()
}

/// Returns the output folder that holds a checkpoint, unless the checkpoint was copied away from it.
pub fn run_of(checkpoint: &Path) -> Option<&Path> {
    let siblings = checkpoint.parent()?;
    siblings.parent().filter(|_| siblings.ends_with(CHECKPOINTS))
}

/// Returns the last step whose checkpoint counts, if the run has later steps that are in doubt or were undone.
pub(crate) fn counts_upto(run: &Path) -> Option<Step> {
    crate::account(run, &mut crate::Warnings::default())?.counts_upto
}

fn newest(checkpoints: &CheckpointFolder) -> Option<PathBuf> {
    let mut names = checkpoints.names().ok()?;
    if let Some(last) = checkpoints.folder().parent().and_then(counts_upto) {
        for name in names.extract_if(.., |name| name.step() > last) {
            let path = checkpoints.path(&name);
            tracing::warn!(
                "{} is passed over, because a faulty device may have computed it; give its path to use it anyway",
                path.display()
            );
        }
    }

    let mut skipped = Vec::new();
    // A lone checkpoint is the answer in any case, and whoever reads it verifies it.
    for name in names.iter().rev().filter(|_| names.len() > 1) {
        if let Err(damage) = checkpoints.whole(name, VerifyDepth::Bytes) {
            skipped.push((checkpoints.path(name), damage));
            continue;
        }

        for (path, damage) in skipped {
            tracing::warn!(
                "{} is damaged ({damage}); taking the older {name}",
                path.display()
            );
        }
        return Some(checkpoints.path(name));
    }
    names.last().map(|name| checkpoints.path(name))
}
