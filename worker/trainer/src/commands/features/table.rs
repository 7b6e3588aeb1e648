//! File formats of features: one safetensors file, or NumPy files with text files beside them.

use std::fs::File;
use std::io::{self, Seek, Write};
use std::path::{Path, PathBuf};

use itertools::Itertools;
use m2t_data::Index;
use m2t_weights::output_path::{self, OutputPathError};
use serde_json::{Value, json};

use super::npy;

/// Largest header that the safetensors library accepts, in bytes.
const LARGEST_HEADER: usize = 100_000_000;
const ALIGNMENT: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FeaturesFormat {
    /// `features` and `labels`, with the names of classes and files in the metadata.
    Safetensors,
    /// The features alone; labels, classes and file names are in files beside it.
    Npy,
}

/// What surrounds the features in their file.
pub(super) struct FeaturesTable {
    pub(super) format: FeaturesFormat,
    /// Metadata: an object whose values are strings.
    pub(super) about: Value,
    pub(super) width: u64,
}

impl FeaturesFormat {
    pub(super) fn by_ending(file: &Path) -> Option<Self> {
        match file.extension()?.to_str()? {
            "safetensors" => Some(Self::Safetensors),
            "npy" => Some(Self::Npy),
            _ => None,
        }
    }

    /// Returns all files that belong to an export to `to`.
    pub(super) fn files(self, to: &Path) -> Vec<PathBuf> {
        match self {
            Self::Safetensors => vec![to.to_owned()],
            Self::Npy => ["npy", "labels.npy", "classes.txt", "files.txt", "sizes.txt"]
                .map(|ending| to.with_extension(ending))
                .into(),
        }
    }

    pub(super) fn put_beside(self, to: &Path, index: &Index) -> Result<(), OutputPathError> {
        if self == Self::Safetensors {
            return Ok(());
        }
        let put = |ending: &str, content: &[u8]| {
            output_path::write_atomically(&to.with_extension(ending), |file| file.write_all(content))
        };
        let header = npy::header("<i8", &[index.n_samples()]);
        put("labels.npy", &[header, labels(index)].concat())?;
        put("classes.txt", (index.classes().join("\n") + "\n").as_bytes())?;
        put("sizes.txt", (sizes(index).join("\n") + "\n").as_bytes())?;
        put("files.txt", (files(index).join("\n") + "\n").as_bytes())
    }
}

impl FeaturesTable {
    /// Completes a file after the features, and replaces its header of `length` bytes. `index` has only the images that
    /// were decoded, so the new header is not longer.
    pub(super) fn finish(&self, into: &mut File, length: usize, index: &Index) -> io::Result<()> {
        if self.format == FeaturesFormat::Safetensors {
            into.write_all(&labels(index))?;
        }
        into.rewind()?;
        into.write_all(&self.header(index, length)?)
    }

    /// Pads a safetensors header to `at_least` bytes. Each image has an even number of features, so the eight-byte
    /// labels behind them are aligned.
    pub(super) fn header(&self, index: &Index, at_least: usize) -> io::Result<Vec<u8>> {
        let n = index.n_samples();
        if self.format == FeaturesFormat::Npy {
            return Ok(npy::header("<f4", &[n, self.width]));
        }
        let mut metadata = self.about.clone();
        metadata["classes"] = Value::from_iter(index.classes()).to_string().into();
        metadata["files"] = Value::from_iter(files(index)).to_string().into();
        metadata["sizes"] = Value::from_iter(sizes(index)).to_string().into();

        let features = 4 * n * self.width;
        let labels = 8 * n;
        let mut json = serde_json::to_vec(&json!({
            "__metadata__": metadata,
            "features": { "dtype": "F32", "shape": [n, self.width], "data_offsets": [0, features] },
            "labels": { "dtype": "I64", "shape": [n], "data_offsets": [features, features + labels] },
        }))?;
        let length = json.len().next_multiple_of(ALIGNMENT);
        json.resize(length.max(at_least.saturating_sub(size_of::<u64>())), b' ');
        if json.len() > LARGEST_HEADER {
            let problem = "the file names do not fit into a safetensors header; write a .npy file instead";
            return Err(io::Error::other(problem));
        }
        Ok([&(json.len() as u64).to_le_bytes()[..], &json].concat())
    }
}

fn files(index: &Index) -> impl Iterator<Item = String> {
    index
        .entries()
        .map(|entry| entry.path().to_string_lossy().into_owned())
}

/// The bytes of each file tell it from another one of its name.
fn sizes(index: &Index) -> impl Iterator<Item = u64> {
    index.entries().map(|entry| entry.size)
}

fn labels(index: &Index) -> Vec<u8> {
    let labels = index.entries().map(|entry| i64::from(entry.class));
    labels.flat_map(i64::to_le_bytes).collect()
}
