//! `checkpoints/`: every program finds, verifies, writes and deletes checkpoints through this module.
//!
//! A checkpoint is a folder such as `step-000000400`. It is written as a [`Draft`] under another name, its manifest
//! last, and renamed once it is on the disk. The format of the tensors belongs to m2t-weights.

mod listing;
mod newest;
mod pieces;
mod verify;

use std::fs;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use m2t_common::protocol::machine::DatasetInfo;
use m2t_common::protocol::manifest::{CheckpointName, MANIFEST_FILE, Manifest, STATE_FILE};
use m2t_common::recipe::keys::Key;
use m2t_common::records::ownership::{Contradiction, Ownership};
use m2t_common::{Recipe, Step};

use crate::{METRICS, Warnings, if_found};

pub use listing::{Listed, Listing};
pub use newest::{find, find_by, find_unverified, is_checkpoint, run_of};
pub use pieces::{PIECE_BYTES, Pieces};
pub use verify::checksum;
pub use verify::{CheckpointDamage, VerifyDepth, check_file, check_found, read_manifest, verify};

pub const CHECKPOINTS: &str = "checkpoints";

/// The checkpoints of a run, or of a machine's spool.
#[derive(Clone, Debug)]
pub struct CheckpointFolder {
    folder: PathBuf,
}

impl CheckpointFolder {
    pub fn of(output: &Path) -> Self {
        Self::at(&output.join(CHECKPOINTS))
    }

    /// `folder` holds the checkpoints themselves.
    pub fn at(folder: &Path) -> Self {
        let folder = folder.to_owned();
        Self { folder }
    }

    pub fn folder(&self) -> &Path {
        &self.folder
    }

    pub fn path(&self, name: &CheckpointName) -> PathBuf {
        self.folder.join(name.as_str())
    }

    /// Reads the manifest. It is written last, so a checkpoint without one was never complete.
    pub fn manifest(&self, name: &CheckpointName) -> Result<Manifest, CheckpointDamage> {
        read_manifest(&self.path(name))
    }

    /// Returns the manifest of a checkpoint that is complete, whatever its recipe.
    pub fn whole(&self, name: &CheckpointName, depth: VerifyDepth) -> Result<Manifest, CheckpointDamage> {
        let manifest = self.manifest(name)?;
        if manifest.step != name.step() {
            // The folder was renamed.
            return Err(format!("its manifest is of step {}", manifest.step).into());
        }

        verify(&self.path(name), &manifest, depth)?;
        Ok(manifest)
    }

    /// Returns the manifest of a checkpoint that is complete and was made with `recipe`.
    pub fn inspect(
        &self,
        name: &CheckpointName,
        recipe: &Recipe,
        depth: VerifyDepth,
    ) -> Result<Manifest, CheckpointDamage> {
        let manifest = self.whole(name, depth)?;
        if manifest.recipe_digest != recipe.digest() {
            return Err("it was made with another recipe".to_owned().into());
        }
        Ok(manifest)
    }

    /// Replaces the manifest of its step's checkpoint. Readers see the old one or the new.
    pub fn replace_manifest(&self, manifest: &Manifest) -> io::Result<()> {
        let path = self.path(&CheckpointName::new(manifest.step)).join(MANIFEST_FILE);
        let json = serde_json::to_vec_pretty(manifest)?;
        m2t_system::replace_own_file(&path, |file| io::Write::write_all(file, &json))
    }

    /// Deletes a checkpoint, manifest first, so that a half-deleted folder does not count as complete. If a user has
    /// put files into its folder, they stay, in `NAME.kept`.
    pub fn delete(&self, name: &CheckpointName) -> io::Result<()> {
        let folder = self.path(name);
        let manifest = folder.join(MANIFEST_FILE);
        for file in [
            &manifest,
            &manifest.with_extension("new"),
            &folder.join(STATE_FILE),
        ] {
            if_found(fs::remove_file(file))?;
        }

        match if_found(fs::remove_dir(&folder)) {
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {
                fs::rename(&folder, folder.with_extension("kept"))
            }
            removed => removed.map(drop),
        }
    }

    /// Deletes each of the checkpoints for which a newer one of the same run is whole. Stops if the run is sealed
    /// meanwhile, because the seal lists the checkpoints.
    pub fn delete_if_superseded(&self, names: &[CheckpointName]) -> io::Result<()> {
        let own = self.list()?.own_and_undone();
        let mut newer = own
            .iter()
            .rev()
            .take_while(|other| names.iter().any(|name| *other > name));
        let Some(whole) = newer.find(|other| self.whole(other, VerifyDepth::Bytes).is_ok()) else {
            return Ok(());
        };

        for name in names.iter().filter(|name| *name < whole) {
            if self.is_sealed() {
                break;
            }
            self.delete(name)?;
        }
        Ok(())
    }

    /// Renames a damaged checkpoint to `NAME.damaged`, which replaces an earlier one.
    pub fn set_aside(&self, name: &CheckpointName) -> io::Result<()> {
        let aside = self.path(name).with_extension("damaged");
        if aside.exists() && self.path(name).exists() {
            fs::remove_dir_all(&aside)?;
        }
        if_found(fs::rename(self.path(name), aside)).map(drop)
    }

    /// Moves a complete checkpoint of another folder on the same disk here, in place of one with its name.
    pub fn take_from(&self, other: &Self, name: &CheckpointName) -> io::Result<()> {
        fs::create_dir_all(&self.folder)?;
        self.put_in_place(&other.path(name), name)
    }

    fn put_in_place(&self, complete: &Path, name: &CheckpointName) -> io::Result<()> {
        // A generation that broke later may have written this step already, with the same state to the bit.
        // That folder is renamed, not emptied in place, because the coordinator may be adding to its manifest.
        let earlier = self.folder.join(format!(".{name}.earlier"));
        let _ = fs::remove_dir_all(&earlier);
        if_found(fs::rename(self.path(name), &earlier))?;

        fs::rename(complete, self.path(name))?;
        let _ = fs::remove_dir_all(&earlier);
        m2t_system::sync_folder(&self.folder)
    }
}

fn write_synced(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = fs::File::create(path)?;
    file.write_all(content)?;
    file.sync_all()
}

// A checkpoint while it is written.

/// A hidden folder beside the checkpoints. Unless it is committed, it is deleted when it is dropped: a partial
/// checkpoint would keep a full disk full.
#[derive(Debug)]
pub struct Draft {
    checkpoints: CheckpointFolder,
    path: PathBuf,
}

impl CheckpointFolder {
    /// Begins a checkpoint, in place of what an earlier attempt with this `label` left.
    pub fn draft(&self, label: &str) -> io::Result<Draft> {
        // The output folder around this one is not made: it may be on a disk which is not mounted.
        if let Err(error) = fs::create_dir(&self.folder)
            && error.kind() != ErrorKind::AlreadyExists
        {
            return Err(error);
        }

        let path = self.folder.join(format!(".{label}.tmp"));
        if_found(fs::remove_dir_all(&path))?;
        fs::create_dir(&path)?;
        let checkpoints = self.clone();
        Ok(Draft { checkpoints, path })
    }
}

impl Draft {
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Adds the manifest and gives the checkpoint its name, durably. The other files must be on the disk.
    pub fn commit(self, manifest: &Manifest) -> io::Result<()> {
        self.commit_as_written(
            &CheckpointName::new(manifest.step),
            &serde_json::to_vec_pretty(manifest)?,
        )
    }

    /// Like [`Self::commit`], for a manifest whose bytes must stay as they are.
    pub fn commit_as_written(self, name: &CheckpointName, manifest: &[u8]) -> io::Result<()> {
        write_synced(&self.path.join(MANIFEST_FILE), manifest)?;
        m2t_system::sync_folder(&self.path)?;
        self.checkpoints.put_in_place(&self.path, name)
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        // There is nothing left after a commit.
        let _ = fs::remove_dir_all(&self.path);
    }
}

// The recipe and the data set with which a run has trained, as its checkpoints and its ledger record them.

/// Returns the recipe with which the run in `folder` last trained. Returns `None` if there is no run, or one with neither a
/// checkpoint nor a step, which starts again.
pub fn begun_recipe(folder: &Path) -> Option<Recipe> {
    let mut warnings = Warnings::default();
    let written = crate::recipe(folder, &mut warnings).and_then(|record| record.recipe);
    let account = crate::account(folder, &mut warnings);

    if let Some(saved) = checkpoint_recipe(folder) {
        // A checkpoint may be older than the newest keys of `[run]`, and one from a mirror older than an extension. Any other
        // difference means that `recipe.json` was edited.
        let is_extended = account.is_some_and(|run| !run.extended.is_empty());
        let may_differ = |(key, ..): &(String, _, _)| is_extended && Key::is_of_schedule(key);
        let newest = written.filter(|written| written.differences(&saved).iter().all(may_differ));
        let measured = saved.measured;
        return Some(Recipe {
            measured,
            ..newest.unwrap_or(saved)
        });
    }

    let has_metrics = folder.join(METRICS).metadata().is_ok_and(|file| file.len() > 0);
    // Steps that were undone count too, because they can be restored.
    let has_steps = account
        .is_some_and(|run| run.ledger.end() > Step(0) || run.undone.is_some() || run.counts_upto.is_some());
    written.filter(|_| has_metrics || has_steps)
}

/// Returns the recipe of a checkpoint, or of the newest that a run has written. Unlike `recipe.json`, it has the ranges that
/// were measured.
pub fn checkpoint_recipe(folder: &Path) -> Option<Recipe> {
    // The journal would only tell apart checkpoints of one recipe and data set.
    let Listing(mut all) = CheckpointFolder::of(folder).list_by_ledger().unwrap_or_default();

    // If all of them have another recipe, `recipe.json` may have been edited.
    let may_be_edited = Ownership::Foreign(Contradiction::Recipe);
    all.retain(|listed| !listed.ownership.is_foreign() || listed.ownership == may_be_edited);
    all.sort_by_key(|listed| listed.ownership != may_be_edited);

    let newest = all.into_iter().rev().find_map(|listed| listed.manifest);
    let named = || read_manifest(folder).ok();
    newest.or_else(named).map(|manifest| manifest.recipe)
}

/// Returns the data set of the run in `folder`, once that has committed a step.
pub fn trained_data(folder: &Path) -> Option<DatasetInfo> {
    let ledger = crate::account(folder, &mut Warnings::default())?;
    let is_bound = ledger.ledger.end() > Step(0) && !ledger.fingerprint.is_empty();
    is_bound.then_some(DatasetInfo {
        n_samples: ledger.n_samples,
        fingerprint: ledger.fingerprint,
    })
}

#[cfg(test)]
mod tests;
