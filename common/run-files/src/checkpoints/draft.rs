//! A checkpoint while it is written.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::{fs, io};

use m2t_common::protocol::manifest::{CheckpointName, MANIFEST_FILE, Manifest};

use super::{CheckpointFolder, write_synced};
use crate::if_found;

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
