//! Which checkpoint a path means.

use std::path::{Path, PathBuf};

use m2t_common::protocol::manifest::{CheckpointName, MANIFEST_FILE, Manifest};
use m2t_common::records::ownership::{Contradiction, Ownership};

use super::{CHECKPOINTS, CheckpointDamage, CheckpointFolder, Listed, Listing, VerifyDepth, verify};
use crate::probe::PROBE;

/// Returns `path` if it is a checkpoint. For a run, or its folder of checkpoints, returns its newest checkpoint that
/// verifies, and warns of each newer one. If none does, returns the newest or `path`, and reading that says why.
pub fn find(path: &Path) -> PathBuf {
    find_by(path, |folder, manifest| {
        verify(folder, manifest, VerifyDepth::Bytes)
    })
}

/// Like [`find`], for callers that read no tensor.
pub fn find_unverified(path: &Path) -> PathBuf {
    find_by(path, |_, _| Ok(()))
}

/// Like [`find`], with this `check` of a checkpoint whose files have the right sizes.
pub fn find_by(path: &Path, check: impl Fn(&Path, &Manifest) -> Result<(), CheckpointDamage>) -> PathBuf {
    if is_checkpoint(path) {
        return path.to_owned();
    }
    let folders = [CheckpointFolder::of(path), CheckpointFolder::at(path)];
    let found = folders.iter().find_map(|folder| newest(folder, &check));
    found.unwrap_or_else(|| path.to_owned())
}

pub fn is_checkpoint(path: &Path) -> bool {
    path.join(MANIFEST_FILE).exists()
}

/// Returns the output folder that holds a checkpoint, unless the checkpoint was copied away from it.
pub fn run_of(checkpoint: &Path) -> Option<&Path> {
    let siblings = checkpoint.parent()?;
    siblings.parent().filter(|_| siblings.ends_with(CHECKPOINTS))
}

fn newest(
    checkpoints: &CheckpointFolder,
    check: impl Fn(&Path, &Manifest) -> Result<(), CheckpointDamage>,
) -> Option<PathBuf> {
    let names = usable(checkpoints, checkpoints.list().ok()?);

    let mut skipped = Vec::new();
    // A lone checkpoint is the answer in any case, and whoever reads it verifies it.
    for name in names.iter().rev().filter(|_| names.len() > 1) {
        let listed = checkpoints.whole(name, VerifyDepth::Sizes);
        if let Err(damage) = listed.and_then(|manifest| check(&checkpoints.path(name), &manifest)) {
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

/// Returns the run's own checkpoints, and warns of the others.
fn usable(checkpoints: &CheckpointFolder, Listing(all): Listing) -> Vec<CheckpointName> {
    let has_own = all.iter().any(|listed| listed.ownership == Ownership::Own);
    let mut names = Vec::new();
    for listed in all {
        let path = checkpoints.path(&listed.name);
        match listed.ownership {
            Ownership::Own => names.push(listed.name),
            Ownership::Undone => warn_passed_over(&path, "its steps are in doubt or were undone"),
            // The user has edited `recipe.json`.
            Ownership::Foreign(Contradiction::Recipe) if !has_own && !names_other_run(&listed, &path) => {
                names.push(listed.name);
            }
            Ownership::Foreign(reason) => warn_passed_over(&path, &reason.to_string()),
        }
    }
    names
}

fn names_other_run(listed: &Listed, path: &Path) -> bool {
    let writer = listed
        .manifest
        .as_ref()
        .and_then(|manifest| manifest.origin.as_ref());
    let id = run_of(path).and_then(|run| std::fs::read_to_string(run.join(PROBE)).ok());
    writer.zip(id).is_some_and(|(writer, id)| writer.run != id)
}

fn warn_passed_over(checkpoint: &Path, reason: &str) {
    tracing::warn!(
        "{} is passed over, because {reason}; give its path to use it anyway",
        checkpoint.display()
    );
}
