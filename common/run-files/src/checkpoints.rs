//! `checkpoints/`: finds checkpoints, and verifies them against their manifests.

use std::path::{Path, PathBuf};
use std::{fs, io};

use m2t_common::Recipe;
use m2t_common::manifest::{CheckpointName, FORMAT, FileEntry, MANIFEST_FILE, Manifest, STATE_FILE};

use crate::if_found;

pub const CHECKPOINTS: &str = "checkpoints";

/// Why a folder is not a complete checkpoint.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct CheckpointDamage(pub String);

/// How closely a checkpoint is verified: by the sizes of its files, or by their checksums as well.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VerifyDepth {
    Sizes,
    Bytes,
}

#[derive(Clone, Debug)]
pub struct CheckpointFolder {
    folder: PathBuf,
}

impl CheckpointFolder {
    pub fn of(output: &Path) -> Self {
        let folder = output.join(CHECKPOINTS);
        Self { folder }
    }

    /// Returns the names of all checkpoints, oldest first.
    pub fn names(&self) -> io::Result<Vec<CheckpointName>> {
        let mut names = Vec::new();
        for entry in if_found(fs::read_dir(&self.folder))?.into_iter().flatten() {
            names.extend(entry?.file_name().to_str().and_then(CheckpointName::parse));
        }
        names.sort();
        Ok(names)
    }

    pub fn path(&self, name: &CheckpointName) -> PathBuf {
        self.folder.join(name.as_str())
    }

    /// Reads the manifest. It is written last, so a checkpoint without one was never complete.
    pub fn manifest(&self, name: &CheckpointName) -> Result<Manifest, CheckpointDamage> {
        let path = self.path(name).join(MANIFEST_FILE);
        let json =
            fs::read(path).map_err(|e| CheckpointDamage(format!("{MANIFEST_FILE} cannot be read: {e}")))?;
        let manifest: Manifest = serde_json::from_slice(&json)
            .map_err(|e| CheckpointDamage(format!("{MANIFEST_FILE} is not a manifest: {e}")))?;
        manifest.check_recipe().map_err(CheckpointDamage)?;
        Ok(manifest)
    }

    /// Returns the manifest of a checkpoint that is complete and was made with `recipe`.
    pub fn inspect(
        &self,
        name: &CheckpointName,
        recipe: &Recipe,
        depth: VerifyDepth,
    ) -> Result<Manifest, CheckpointDamage> {
        let manifest = self.manifest(name)?;
        let (format, files) = (manifest.format, &manifest.files);
        let within = |file: &str| Path::new(file).components().count() == 1 && file != ".." && file != ".";
        let has_state = files.iter().any(|file| file.name == STATE_FILE);
        let problem = if format != FORMAT {
            format!("its format is {format}, but this version reads only {FORMAT}")
        } else if manifest.step != name.step() {
            // The folder was renamed.
            format!("its manifest is of step {}", manifest.step.0)
        } else if manifest.recipe_digest != recipe.digest() {
            "it was made with another recipe".to_owned()
        } else if !has_state || !files.iter().all(|file| within(&file.name)) {
            format!("its manifest lists no {STATE_FILE}, or a file outside the folder")
        } else {
            for file in files {
                check_file(&self.path(name).join(&file.name), file, depth).map_err(CheckpointDamage)?;
            }
            return Ok(manifest);
        };
        Err(CheckpointDamage(problem))
    }
}

fn check_file(path: &Path, entry: &FileEntry, depth: VerifyDepth) -> Result<(), String> {
    let FileEntry { name, size, blake3 } = entry;
    let unreadable = |error| format!("{name} cannot be read: {error}");
    let found = fs::metadata(path).map_err(unreadable)?.len();
    if found != *size {
        return Err(format!("{name} has {found} bytes, but its manifest says {size}"));
    }
    if depth == VerifyDepth::Bytes && checksum(path).map_err(unreadable)? != *blake3 {
        return Err(format!(
            "the bytes of {name} do not match the checksum in its manifest"
        ));
    }
    Ok(())
}

/// Returns the BLAKE3 hash of a file in hexadecimal digits.
pub(crate) fn checksum(path: &Path) -> io::Result<String> {
    let mut hasher = blake3::Hasher::new();
    hasher.update_reader(fs::File::open(path)?)?;
    Ok(hasher.finalize().to_hex().to_string())
}
