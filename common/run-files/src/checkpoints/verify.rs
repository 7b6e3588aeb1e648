//! Reads a checkpoint's manifest, and compares the files with it.

use std::path::Path;
use std::{fs, io};

use m2t_common::protocol::manifest::{FileEntry, MANIFEST_FILE, Manifest};

/// Why a folder is not a complete checkpoint, as a clause that follows the checkpoint's name.
#[derive(Debug, thiserror::Error)]
pub enum CheckpointDamage {
    #[error("{file} cannot be read: {cause}")]
    Unreadable { file: String, cause: io::Error },
    #[error("{0}")]
    Invalid(String),
}

/// How closely a checkpoint is verified: by the sizes of its files, or by their checksums as well.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VerifyDepth {
    Sizes,
    Bytes,
}

impl From<String> for CheckpointDamage {
    fn from(problem: String) -> Self {
        Self::Invalid(problem)
    }
}

impl CheckpointDamage {
    pub fn unreadable(file: &str) -> impl FnOnce(io::Error) -> Self {
        move |cause| Self::Unreadable {
            file: file.to_owned(),
            cause,
        }
    }
}

pub fn read_manifest(checkpoint: &Path) -> Result<Manifest, CheckpointDamage> {
    let json =
        fs::read(checkpoint.join(MANIFEST_FILE)).map_err(CheckpointDamage::unreadable(MANIFEST_FILE))?;
    Ok(Manifest::parse(&json)?)
}

/// Checks all files of the checkpoint.
pub fn verify(checkpoint: &Path, manifest: &Manifest, depth: VerifyDepth) -> Result<(), CheckpointDamage> {
    let mut files = manifest.files.iter();
    files.try_for_each(|entry| check_file(checkpoint, entry, depth))
}

pub fn check_file(checkpoint: &Path, entry: &FileEntry, depth: VerifyDepth) -> Result<(), CheckpointDamage> {
    let path = checkpoint.join(&entry.name);
    let unreadable = || CheckpointDamage::unreadable(&entry.name);
    let size = fs::metadata(&path).map_err(unreadable())?.len();
    if depth == VerifyDepth::Bytes && size == entry.size {
        return check_found(entry, size, &checksum(&path).map_err(unreadable())?);
    }
    check_found(entry, size, &entry.blake3)
}

/// Checks a file that the caller has read and hashed itself.
pub fn check_found(entry: &FileEntry, size: u64, blake3: &str) -> Result<(), CheckpointDamage> {
    let name = &entry.name;
    let expected = entry.size;
    if size != expected {
        return Err(
            format!("{name} does not match the manifest: it has {size} bytes instead of {expected}").into(),
        );
    }
    if blake3 != entry.blake3 {
        return Err(format!("{name} does not match the manifest: its bytes have another checksum").into());
    }
    Ok(())
}

/// Returns the BLAKE3 hash of a file in hexadecimal digits.
pub fn checksum(path: &Path) -> io::Result<String> {
    let mut hasher = blake3::Hasher::new();
    hasher.update_reader(fs::File::open(path)?)?;
    Ok(hasher.finalize().to_hex().to_string())
}
