//! A checkpoint on its way between folder and mirror.

use std::fs::{self, File};
use std::io::{self, Seek};

use m2t_common::protocol::manifest::{CheckpointName, MANIFEST_FILE, Manifest, STATE_FILE};
use m2t_run_files::checkpoints::CheckpointFolder;

/// A manifest with its very bytes, which the seal covers.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct ManifestFile {
    pub(super) json: Vec<u8>,
    pub(super) manifest: Manifest,
}

/// What the folder has of a checkpoint. The state stays readable if the checkpoint is deleted.
#[derive(Debug)]
pub(super) struct OpenCheckpoint {
    pub(super) name: CheckpointName,
    pub(super) manifest: Option<ManifestFile>,
    pub(super) state: Option<File>,
}

impl ManifestFile {
    /// Returns `None` unless `json` is a manifest of the checkpoint `name`.
    pub(super) fn parse(name: &CheckpointName, json: Vec<u8>) -> Option<Self> {
        let manifest = Manifest::parse(&json).ok()?;
        (manifest.step == name.step()).then_some(Self { json, manifest })
    }

    pub(super) fn name(&self) -> CheckpointName {
        CheckpointName::new(self.manifest.step)
    }

    pub(super) fn state_hash(&self) -> &str {
        let state = self.manifest.files.iter().find(|file| file.name == STATE_FILE);
        &state.expect("a parsed manifest lists the state").blake3
    }
}

impl OpenCheckpoint {
    /// A file that cannot be read counts as lost.
    pub(super) fn open(folder: &CheckpointFolder, name: &CheckpointName) -> Self {
        let path = folder.path(name);
        let json = fs::read(path.join(MANIFEST_FILE)).ok();
        Self {
            name: name.clone(),
            manifest: json.and_then(|json| ManifestFile::parse(name, json)),
            state: File::open(path.join(STATE_FILE)).ok(),
        }
    }

    /// Reads the whole state, and leaves its file at the beginning.
    pub(super) fn state_hash(&self) -> Option<String> {
        hash_file(self.state.as_ref()?).ok()
    }
}

fn hash_file(mut file: &File) -> io::Result<String> {
    let mut hasher = blake3::Hasher::new();
    file.rewind()?;
    hasher.update_reader(file)?;
    file.rewind()?;
    Ok(hasher.finalize().to_hex().to_string())
}
