//! Reads checkpoints, and verifies each file against the manifest, and the state as a whole.

use std::fs::{self, File};
use std::path::Path;
use std::{io, thread};

use m2t_common::manifest::{FORMAT, FileEntry, MANIFEST_FILE, Manifest, STATE_FILE};
use safetensors::SafeTensors;
use safetensors::tensor::TensorView;

use super::CheckpointError;
use crate::snapshot::{NamedBytes, Snapshot};

const NO_PANIC: &str = "reading and hashing do not panic";

pub fn manifest(folder: &Path) -> Result<Manifest, CheckpointError> {
    let bytes = fs::read(folder.join(MANIFEST_FILE)).map_err(unreadable(folder))?;
    let manifest: Manifest =
        serde_json::from_slice(&bytes).map_err(|e| damaged(folder, format!("its manifest: {e}")))?;
    if manifest.format != FORMAT {
        let problem = format!("its format is {}, this version reads {FORMAT}", manifest.format);
        return Err(damaged(folder, problem));
    }
    manifest
        .check_recipe()
        .map_err(|problem| damaged(folder, problem))?;
    Ok(manifest)
}

/// Reads the checkpoint in `folder`, and verifies each file and the whole state.
pub fn read(folder: &Path) -> Result<(Manifest, Snapshot), CheckpointError> {
    let manifest = manifest(folder)?;
    let expected = verify_others(folder, &manifest)?;
    let bytes = fs::read(folder.join(STATE_FILE)).map_err(unreadable(folder))?;
    let (found, snapshot) = thread::scope(|scope| {
        let found = scope.spawn(|| blake3::hash(&bytes).to_hex().to_string());
        let snapshot = parse(folder, &manifest, &bytes);
        (found.join().expect(NO_PANIC), snapshot)
    });
    require_file(folder, expected, bytes.len() as u64, &found)?;
    let snapshot = snapshot?;
    require_state(folder, &manifest, &snapshot.digest())?;
    Ok((manifest, snapshot))
}

fn parse(folder: &Path, manifest: &Manifest, bytes: &[u8]) -> Result<Snapshot, CheckpointError> {
    let file = SafeTensors::deserialize(bytes).map_err(|e| damaged(folder, format!("{STATE_FILE}: {e}")))?;
    let named = |(name, view): (String, TensorView<'_>)| (name, NamedBytes::from(view));
    Ok(Snapshot {
        step: manifest.step,
        tensors: file.tensors().into_iter().map(named).collect(),
    })
}

/// Verifies all files except for the state's, and returns the state's entry in the manifest.
pub fn verify_others<'a>(
    folder: &Path,
    manifest: &'a Manifest,
) -> Result<Option<&'a FileEntry>, CheckpointError> {
    for expected in manifest.files.iter().filter(|file| file.name != STATE_FILE) {
        let mut hasher = blake3::Hasher::new();
        let mut file = File::open(folder.join(&expected.name)).map_err(unreadable(folder))?;
        let size = io::copy(&mut file, &mut hasher).map_err(unreadable(folder))?;
        let found = hasher.finalize().to_hex().to_string();
        require_file(folder, Some(expected), size, &found)?;
    }
    Ok(manifest.files.iter().find(|file| file.name == STATE_FILE))
}

pub fn require_file(
    folder: &Path,
    expected: Option<&FileEntry>,
    size: u64,
    blake3: &str,
) -> Result<(), CheckpointError> {
    match expected {
        Some(file) if (file.size, file.blake3.as_str()) != (size, blake3) => Err(damaged(
            folder,
            format!("{} does not match the manifest", file.name),
        )),
        _ => Ok(()),
    }
}

pub fn require_state(folder: &Path, manifest: &Manifest, found: &str) -> Result<(), CheckpointError> {
    if found == manifest.state_digest {
        return Ok(());
    }
    let problem = "its tensors do not have the digest in the manifest";
    Err(damaged(folder, problem.to_owned()))
}

pub fn unreadable(folder: &Path) -> impl FnOnce(io::Error) -> CheckpointError {
    let path = folder.to_owned();
    |source| CheckpointError::Read { path, source }
}

pub fn damaged(folder: &Path, problem: String) -> CheckpointError {
    let path = folder.to_owned();
    CheckpointError::Damaged { path, problem }
}
