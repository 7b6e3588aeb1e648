//! Reads checkpoints or their parts, and verifies what it reads against the manifest.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{io, thread};

use m2t_common::protocol::manifest::{FileEntry, Manifest, STATE_FILE};
use m2t_run_files::checkpoints::{
    CheckpointDamage, VerifyDepth, check_file, check_found, find_by, read_manifest, verify,
};

use super::CheckpointError;
use super::part::{NetworkHashers, Part};
use crate::safetensors_file::SafetensorsFile;
use crate::snapshot::{NamedBytes, Snapshot, StateDigest};
use m2t_common::network::{DEFINITION, Network};

const NO_PANIC: &str = "reading and hashing do not panic";
const OTHER_TENSORS: &str = "its tensors do not have the digest in the manifest";

pub fn manifest(folder: &Path) -> Result<Manifest, CheckpointError> {
    read_manifest(folder).map_err(at(folder))
}

/// Like [`find`](super::find), but verifies only a part of the state.
pub fn find_part(path: &Path, part: Part) -> PathBuf {
    find_by(path, |folder, manifest| scan(folder, manifest, part, |_, _| {}))
}

/// Reads the checkpoint in `folder`, and verifies each file and the whole state.
pub fn read(folder: &Path) -> Result<(Manifest, Snapshot), CheckpointError> {
    read_part(folder, Part::Whole)
}

/// Like [`read`], but the snapshot has only the tensors of `part`.
pub fn read_part(folder: &Path, part: Part) -> Result<(Manifest, Snapshot), CheckpointError> {
    let manifest = manifest(folder)?;
    let mut tensors = BTreeMap::new();
    let take = |name, tensor| drop(tensors.insert(name, tensor));
    scan(folder, &manifest, part, take).map_err(at(folder))?;

    if manifest.recipe.trains_backbone() {
        let definition = tensors.get(DEFINITION);
        require_backbone(folder, &manifest, definition.map_or(&[], |tensor| &tensor.bytes))?;
    }
    let step = manifest.step;
    Ok((manifest, Snapshot { step, tensors }))
}

/// Passes on the tensors of `part`. The others are read only if the manifest has no digest of that part.
fn scan(
    folder: &Path,
    manifest: &Manifest,
    part: Part,
    mut take: impl FnMut(String, NamedBytes),
) -> Result<(), CheckpointDamage> {
    verify(folder, manifest, VerifyDepth::Sizes)?;
    let verify_files = || verify(folder, manifest, VerifyDepth::Bytes);

    if let Some(expected) = manifest.network_digests.as_ref().filter(|_| part != Part::Whole) {
        let mut hashers = NetworkHashers::of(manifest.step);
        let read = each_tensor(folder, part, |name, tensor| {
            hashers.add(&tensor.named(&name));
            take(name, tensor);
        });
        if read.is_ok() && part.agrees(&hashers.finish(&manifest.state_digest), expected) {
            return Ok(());
        }
        return verify_files().and(read).and(Err(OTHER_TENSORS.to_owned().into()));
    }

    let mut digest = StateDigest::of(manifest.step);
    thread::scope(|scope| {
        let files = scope.spawn(verify_files);
        let read = each_tensor(folder, Part::Whole, |name, tensor| {
            digest.add_tensor(&tensor.named(&name));
            if part.has(&name) {
                take(name, tensor);
            }
        });
        // A wrong digest of the file is reported before any error that it would explain.
        files.join().expect(NO_PANIC).and(read)
    })?;

    if digest.text() != manifest.state_digest {
        return Err(OTHER_TENSORS.to_owned().into());
    }
    Ok(())
}

/// Reads the tensors of `part` in the order of their names.
fn each_tensor(
    folder: &Path,
    part: Part,
    mut take: impl FnMut(String, NamedBytes),
) -> Result<(), CheckpointDamage> {
    let unreadable = || CheckpointDamage::unreadable(STATE_FILE);
    let file = SafetensorsFile::open(&folder.join(STATE_FILE)).map_err(unreadable())?;
    let file = file.ok_or_else(|| format!("{STATE_FILE} has no valid header"))?;

    let by_name = BTreeMap::from_iter(file.header.tensors());
    for (name, info) in by_name.into_iter().filter(|(name, _)| part.has(name)) {
        let tensor = NamedBytes {
            dtype: info.dtype,
            shape: info.shape.clone(),
            bytes: file.bytes(info).map_err(unreadable())?,
        };
        take(name, tensor);
    }
    Ok(())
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
    Err(damaged(folder, OTHER_TENSORS.to_owned()))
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
