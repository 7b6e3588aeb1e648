//! Which checkpoint a path means.

use std::path::{Path, PathBuf};

use m2t_common::protocol::manifest::{CheckpointName, MANIFEST_FILE};

use super::{CHECKPOINTS, CheckpointFolder, VerifyDepth};

/// Returns `path` if it is a checkpoint. For a run, or its folder of checkpoints, returns its newest checkpoint that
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

/// Returns the checkpoints whose steps are in doubt or were undone.
pub(crate) fn not_counting(checkpoints: &CheckpointFolder) -> Vec<CheckpointName> {
    let run = checkpoints.folder().parent();
    let Some(ledger) = run.and_then(|run| crate::account(run, &mut crate::Warnings::default())) else {
        return Vec::new();
    };

    let mut names = checkpoints.names().unwrap_or_default();
    names.retain(|name| match &ledger.undone {
        _ if ledger.counts_upto.is_some_and(|last| name.step() > last) => true,
        Some(undone) => checkpoints
            .manifest(name)
            .is_ok_and(|manifest| undone.contains(&manifest)),
        None => false,
    });
    names
}

fn newest(checkpoints: &CheckpointFolder) -> Option<PathBuf> {
    let mut names = checkpoints.names().ok()?;
    for name in not_counting(checkpoints) {
        warn_passed_over(&checkpoints.path(&name), "its steps are in doubt or were undone");
        names.retain(|other| *other != name);
    }
    remove_foreign(checkpoints, &mut names);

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

/// Removes nothing if all checkpoints look foreign, because a user may have edited the run's records.
fn remove_foreign(checkpoints: &CheckpointFolder, names: &mut Vec<CheckpointName>) {
    let mut foreign = checkpoints.foreign();
    foreign.retain(|name, _| names.contains(name));

    if foreign.len() < names.len() {
        names.retain(|name| !foreign.contains_key(name));
        for (name, reason) in foreign {
            warn_passed_over(&checkpoints.path(&name), reason);
        }
    } else if let Some((name, reason)) = foreign.last_key_value() {
        tracing::warn!(
            "{} may be from another run, because {reason}; it is used, as no checkpoint matches this run",
            checkpoints.path(name).display()
        );
    }
}

fn warn_passed_over(checkpoint: &Path, reason: &str) {
    tracing::warn!(
        "{} is passed over, because {reason}; give its path to use it anyway",
        checkpoint.display()
    );
}
