//! Files of features: a row for each image, with the images' names.
//!
//! [`FeaturesOutput`] writes those of `m2t features`. [`FeatureFile`] reads them and the formats of users, and writes the
//! table that a run keeps as its teacher: safetensors with `features` in float32 [N, d], and `names`, which are bytes with
//! a zero after each name. [`FeatureTable`] reads that. None of them holds the features in memory.

mod matching;
mod names;
mod numpy;
mod output;
mod source;

use std::fmt::Display;
use std::io::{self, BufReader, Read, Seek};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use m2t_common::recipe::Distillation;
use m2t_data::{EntryRef, Index, LoadError};

use crate::safetensors_file::SafetensorsFile;
pub use matching::Naming;
use names::Names;
pub use output::{FeatureRows, FeaturesFormat, FeaturesOutput, WrittenImages};
pub use source::FeatureFile;

/// The key of the metadata, with the version of the format.
const KEY: &str = "m2t_teacher_features_1";
const FEATURES: &str = "features";
const NAMES: &str = "names";
/// Follows the name of a run's copy of its teacher.
pub(crate) const LOST: &str = "is lost or damaged; start the coordinator again, which restores it";

#[derive(Debug, thiserror::Error)]
pub enum FeaturesError {
    #[error("cannot read {}", file.display())]
    Read { file: PathBuf, source: io::Error },
    #[error("{file} {problem}")]
    Content { file: String, problem: String },
    #[error(transparent)]
    Images(#[from] LoadError),
}

/// A run's copy of the features.
pub struct FeatureTable {
    path: PathBuf,
    /// For messages about its content.
    source: String,
    file: SafetensorsFile,
    width: usize,
    names: Names,
    /// Of each row, as it was when the digest was verified.
    checksums: Vec<[u8; 4]>,
}

impl FeaturesError {
    fn content(file: impl Display, problem: impl Display) -> Self {
        Self::Content {
            file: file.to_string(),
            problem: problem.to_string(),
        }
    }

    fn read(file: &Path) -> impl Fn(io::Error) -> Self {
        move |source| Self::Read {
            file: file.to_owned(),
            source,
        }
    }
}

impl FeatureTable {
    /// Opens the table in `folder`, and verifies its digest. `source` is where it came from. Calls `worked` for each block.
    pub fn open(
        folder: &Path,
        distill: &Distillation,
        source: &str,
        worked: fn(),
    ) -> Result<Self, FeaturesError> {
        let path = folder.join(distill.file_name());
        let table = m2t_run_files::if_found(Self::verified(&path, &distill.digest, source, worked));
        let table = table.map_err(FeaturesError::read(&path))?.flatten();
        table.ok_or_else(|| FeaturesError::content(path.display(), LOST))
    }

    fn verified(path: &Path, digest: &str, source: &str, worked: fn()) -> io::Result<Option<Self>> {
        let Some(file) = SafetensorsFile::open(path)?.filter(|file| file.about(KEY).is_some()) else {
            return Ok(None);
        };
        let Some(&[n_rows @ (1..), width @ (1..)]) = file.header.info(FEATURES).map(|info| &*info.shape)
        else {
            return Ok(None);
        };

        let mut bytes = BufReader::with_capacity(1 << 20, &file.file);
        let mut hasher = blake3::Hasher::new();
        bytes.rewind()?;
        hasher.update_reader(bytes.by_ref().take(file.start))?;

        let n_bytes = size_of::<f32>() * width;
        // BLAKE3 is several times faster on large blocks.
        let n_at_once = (1usize << 20).div_ceil(n_bytes);
        let mut block = Vec::new();
        let mut checksums = Vec::with_capacity(n_rows);
        while checksums.len() < n_rows {
            block.resize(n_bytes * n_at_once.min(n_rows - checksums.len()), 0);
            match bytes.read_exact(&mut block) {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
                read => read?,
            }
            hasher.update(&block);
            checksums.extend(block.chunks(n_bytes).map(checksum));
            worked();
        }

        let mut names = Vec::new();
        bytes.read_to_end(&mut names)?;
        let is_whole = hasher.update(&names).finalize().to_hex().as_str() == digest;
        let Some(names) = String::from_utf8(names).ok().filter(|_| is_whole) else {
            return Ok(None);
        };

        Ok(Some(Self {
            path: path.to_owned(),
            source: source.to_owned(),
            names: Names::of_text(names),
            file,
            width,
            checksums,
        }))
    }

    pub fn width(&self) -> usize {
        self.width
    }

    /// Finds the rows of the training images. Fails if one lacks its row, unless it cannot be decoded.
    pub fn naming(&self, train: &Index) -> Result<Naming, FeaturesError> {
        Naming::of_training(&self.names, train, &self.source)
    }

    /// Finds the rows of held-out images among those that `training` leaves. Returns `None` unless all have one.
    pub fn held_out_naming(
        &self,
        held_out: &Index,
        training: &Naming,
    ) -> Result<Option<Naming>, FeaturesError> {
        Naming::of_held_out(&self.names, held_out, training, &self.source)
    }

    /// Returns the features of an image in float32; `None` if it has no row.
    pub fn row(&self, naming: &Naming, image: EntryRef<'_>) -> Result<Option<Vec<u8>>, FeaturesError> {
        let Some(number) = naming.row(&self.names, image) else {
            return Ok(None);
        };

        let mut row = vec![0; size_of::<f32>() * self.width];
        let start = self.file.start + (number * row.len()) as u64;
        let problem = match self.file.file.read_exact_at(&mut row, start) {
            Ok(()) if checksum(&row) == self.checksums[number] => return Ok(Some(row)),
            Ok(()) => "it has changed".to_owned(),
            Err(error) => error.to_string(),
        };
        // Not the input's fault: the next trainer may get a whole copy.
        Err(FeaturesError::read(&self.path)(io::Error::other(problem)))
    }
}

fn checksum(row: &[u8]) -> [u8; 4] {
    let mut crc = flate2::Crc::new();
    crc.update(row);
    crc.sum().to_le_bytes()
}

#[cfg(test)]
mod tests;
