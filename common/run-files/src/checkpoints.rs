//! `checkpoints/`: finds checkpoints, and verifies them against their manifests.

use std::path::{Path, PathBuf};
use std::{fs, io};

use m2t_common::Recipe;
use m2t_common::manifest::{CheckpointName, FORMAT, FileEntry, MANIFEST_FILE, Manifest, STATE_FILE};

pub const CHECKPOINTS: &str = "checkpoints";

/// Why a folder is not a complete checkpoint.
#[derive(Debug, thiserror::Error)]
pub enum CheckpointDamage {
    /// The manifest is written last, so the checkpoint was never complete.
    #[error("{MANIFEST_FILE} cannot be read: {source}")]
    NoManifest {
        #[source]
        source: io::Error,
    },
    #[error("{MANIFEST_FILE} is not a manifest: {source}")]
    BadManifest {
        #[source]
        source: serde_json::Error,
    },
    #[error("its format is {found}, but this version reads only {FORMAT}")]
    OtherFormat { found: u32 },
    /// The folder was renamed.
    #[error("its manifest is of step {found}")]
    OtherStep { found: u64 },
    #[error("it was made with another recipe")]
    OtherRecipe,
    #[error("its state digest is {found}, but {reported} was reported")]
    OtherState { found: String, reported: String },
    #[error("its manifest lists no {STATE_FILE}, or a file outside the folder")]
    BadList,
    #[error("{file} cannot be read: {source}")]
    NoFile {
        file: String,
        #[source]
        source: io::Error,
    },
    #[error("{file} has {found} bytes, but its manifest says {expected}")]
    Size { file: String, found: u64, expected: u64 },
    #[error("the bytes of {file} do not match the checksum in its manifest")]
    Bytes { file: String },
}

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
        Self {
            folder: output.join(CHECKPOINTS),
        }
    }

    /// Returns the names of all checkpoints, oldest first.
    pub fn names(&self) -> io::Result<Vec<CheckpointName>> {
        let entries = match fs::read_dir(&self.folder) {
            Ok(entries) => entries,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(e) => return Err(e),
        };
        let mut names = Vec::new();
        for entry in entries {
            names.extend(entry?.file_name().to_str().and_then(CheckpointName::parse));
        }
        names.sort();
        Ok(names)
    }

    pub fn path(&self, name: &CheckpointName) -> PathBuf {
        self.folder.join(name.as_str())
    }

    pub fn manifest(&self, name: &CheckpointName) -> Result<Manifest, CheckpointDamage> {
        let path = self.path(name).join(MANIFEST_FILE);
        let json = fs::read(path).map_err(|source| CheckpointDamage::NoManifest { source })?;
        serde_json::from_slice(&json).map_err(|source| CheckpointDamage::BadManifest { source })
    }

    /// Returns the manifest of a checkpoint that is complete and was made with `recipe`.
    pub fn inspect(
        &self,
        name: &CheckpointName,
        recipe: &Recipe,
        depth: VerifyDepth,
    ) -> Result<Manifest, CheckpointDamage> {
        let manifest = self.manifest(name)?;
        if manifest.format != FORMAT {
            return Err(CheckpointDamage::OtherFormat {
                found: manifest.format,
            });
        }
        if manifest.step != name.step() {
            return Err(CheckpointDamage::OtherStep {
                found: manifest.step.0,
            });
        }
        if manifest.recipe_digest != recipe.digest() {
            return Err(CheckpointDamage::OtherRecipe);
        }
        let within = |file: &str| Path::new(file).components().count() == 1 && file != ".." && file != ".";
        let listed = manifest.files.iter().any(|file| file.name == STATE_FILE);
        if !listed || !manifest.files.iter().all(|file| within(&file.name)) {
            return Err(CheckpointDamage::BadList);
        }
        for file in &manifest.files {
            let path = self.path(name).join(&file.name);
            check_file(&path, file, depth)?;
        }
        Ok(manifest)
    }
}

fn check_file(path: &Path, entry: &FileEntry, depth: VerifyDepth) -> Result<(), CheckpointDamage> {
    let unreadable = |source| CheckpointDamage::NoFile {
        file: entry.name.clone(),
        source,
    };
    let found = fs::metadata(path).map_err(unreadable)?.len();
    if found != entry.size {
        return Err(CheckpointDamage::Size {
            file: entry.name.clone(),
            found,
            expected: entry.size,
        });
    }
    if depth == VerifyDepth::Sizes {
        return Ok(());
    }
    if checksum(path).map_err(unreadable)? != entry.blake3 {
        return Err(CheckpointDamage::Bytes {
            file: entry.name.clone(),
        });
    }
    Ok(())
}

/// Returns the BLAKE3 hash of a file in hexadecimal digits.
pub(crate) fn checksum(path: &Path) -> io::Result<String> {
    let mut hasher = blake3::Hasher::new();
    hasher.update_reader(fs::File::open(path)?)?;
    Ok(hasher.finalize().to_hex().to_string())
}
