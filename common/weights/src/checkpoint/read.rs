//! Reads checkpoints, and verifies each file against the manifest, and the state as a whole.

use std::path::Path;
use std::sync::Arc;
use std::{fs, io, thread};

use m2t_common::protocol::manifest::{FileEntry, Manifest, STATE_FILE};
use m2t_run_files::checkpoints::{CheckpointDamage, VerifyDepth, check_file, check_found, read_manifest};
use safetensors::SafeTensors;
use safetensors::tensor::TensorView;

use super::CheckpointError;
use crate::safetensors_file::SafetensorsFile;
use crate::snapshot::{NamedBytes, ONLINE_PROBE, Snapshot};
use m2t_common::network::{DEFINITION, Network};

const NO_PANIC: &str = "reading and hashing do not panic";

pub fn manifest(folder: &Path) -> Result<Manifest, CheckpointError> {
    read_manifest(folder).map_err(at(folder))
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

    // A wrong size or digest of the file is reported before the parser's error, which it would explain.
    require_file(folder, expected, bytes.len() as u64, &found)?;
    let snapshot = snapshot?;
    require_state(folder, &manifest, &snapshot.digest())?;

    if manifest.recipe.trains_backbone() {
        let definition = snapshot.tensors.get(DEFINITION);
        require_backbone(folder, &manifest, definition.map_or(&[], |tensor| &tensor.bytes))?;
    }
    Ok((manifest, snapshot))
}

/// Reads only the backbone of a checkpoint, if it has one. The recipe's digest of it verifies it.
pub fn backbone(folder: &Path, manifest: &Manifest) -> Result<Option<Arc<Network>>, CheckpointError> {
    if !manifest.recipe.trains_backbone() {
        return Ok(None);
    }

    let file = SafetensorsFile::open(&folder.join(STATE_FILE)).map_err(unreadable(folder))?;
    let definition = file.and_then(|file| Some(file.bytes(file.header.info(DEFINITION)?)));
    let definition = definition.transpose().map_err(unreadable(folder))?;
    require_backbone(folder, manifest, &definition.unwrap_or_default()).map(Some)
}

fn require_backbone(
    folder: &Path,
    manifest: &Manifest,
    definition: &[u8],
) -> Result<Arc<Network>, CheckpointError> {
    match Network::from_definition(definition) {
        Ok(backbone) if backbone.is_in(&manifest.recipe.model) => Ok(backbone),
        _ => Err(damaged(folder, "it lacks the backbone of its recipe".to_owned())),
    }
}

fn parse(folder: &Path, manifest: &Manifest, bytes: &[u8]) -> Result<Snapshot, CheckpointError> {
    let file = SafeTensors::deserialize(bytes).map_err(|e| damaged(folder, format!("{STATE_FILE}: {e}")))?;
    let named = |(name, view): (String, TensorView<'_>)| (name, NamedBytes::from(view));
    let of_state = file
        .tensors()
        .into_iter()
        .filter(|(name, _)| name != ONLINE_PROBE);
    Ok(Snapshot {
        step: manifest.step,
        tensors: of_state.map(named).collect(),
    })
}

/// Verifies all files except for the state's, and returns the state's entry in the manifest.
pub fn verify_others<'a>(
    folder: &Path,
    manifest: &'a Manifest,
) -> Result<Option<&'a FileEntry>, CheckpointError> {
    for expected in manifest.files.iter().filter(|file| file.name != STATE_FILE) {
        check_file(folder, expected, VerifyDepth::Bytes).map_err(at(folder))?;
    }
    Ok(manifest.files.iter().find(|file| file.name == STATE_FILE))
}

pub fn require_file(
    folder: &Path,
    expected: Option<&FileEntry>,
    size: u64,
    blake3: &str,
) -> Result<(), CheckpointError> {
    expected.map_or(Ok(()), |file| check_found(file, size, blake3).map_err(at(folder)))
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

fn at(folder: &Path) -> impl FnOnce(CheckpointDamage) -> CheckpointError {
    move |damage| match damage {
        CheckpointDamage::Unreadable { cause, .. } => unreadable(folder)(cause),
        CheckpointDamage::Invalid(problem) => damaged(folder, problem),
    }
}
