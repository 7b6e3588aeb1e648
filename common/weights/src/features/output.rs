//! Writes the files of `m2t features`: one safetensors file, or NumPy files with text files beside them.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Seek, Write};
use std::path::{Path, PathBuf};

use itertools::Itertools;
use m2t_common::recipe::sampler::Sample;
use m2t_data::Index;
use m2t_system::{OutputError, OutputKind};
use safetensors::Dtype;
use serde_json::Value;

use super::{FEATURES, numpy};
use crate::safetensors_file;

const OUTPUT: OutputKind = OutputKind("a file of features");

/// Keys of the metadata: the data set's fingerprint, and JSON arrays with the path and the bytes of each row's image.
pub(super) const FINGERPRINT: &str = "data_fingerprint";
pub(super) const FILES: &str = "files";
pub(super) const SIZES: &str = "sizes";
/// Endings of the files that have these two lists beside an `.npy` file, with one line for each row.
pub(super) const FILES_BESIDE: &str = "files.txt";
pub(super) const SIZES_BESIDE: &str = "sizes.txt";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FeaturesFormat {
    /// `features` and `labels`, with the names of classes and files in the metadata.
    Safetensors,
    /// The features alone; labels, classes and file names are in files beside it.
    Npy,
    /// The same, and beside it also the sizes of the images' files.
    NpyWithSizes,
}

/// What surrounds the features in their file.
pub struct FeaturesOutput {
    pub format: FeaturesFormat,
    /// Metadata on how the features were computed.
    pub about: BTreeMap<&'static str, String>,
    pub width: usize,
}

impl FeaturesFormat {
    pub fn by_ending(file: &Path) -> Option<Self> {
        match file.extension()?.to_str()? {
            "safetensors" => Some(Self::Safetensors),
            "npy" => Some(Self::Npy),
            _ => None,
        }
    }

    /// Refuses `to` if any of the files that belong to it may not be replaced.
    pub fn check(self, to: &Path) -> Result<(), OutputError> {
        self.files(to).iter().try_for_each(|file| OUTPUT.check(file))
    }

    fn files(self, to: &Path) -> Vec<PathBuf> {
        let endings = ["npy", "labels.npy", "classes.txt", FILES_BESIDE];
        let mut files = Vec::from(endings.map(|ending| to.with_extension(ending)));
        match self {
            Self::Safetensors => return vec![to.to_owned()],
            Self::Npy => {}
            Self::NpyWithSizes => files.push(to.with_extension(SIZES_BESIDE)),
        }
        files
    }
}

impl FeaturesOutput {
    /// Writes the file completely or not at all, and returns the `images` that have a row. `fill` writes the rows in
    /// float32, and returns their samples.
    pub fn write<E: From<OutputError>>(
        mut self,
        to: &Path,
        images: &Index,
        fill: impl FnOnce(&mut File) -> Result<Vec<Sample>, E>,
    ) -> Result<Index, E> {
        self.about.insert(FINGERPRINT, images.facts().fingerprint);

        let mut filled: Result<Index, E> = Ok(images.clone());
        let written = OUTPUT.write(to, |file| {
            // The header of all images reserves the room for that of any part of them.
            let reserved = self.header(images, 0)?;
            file.write_all(&reserved)?;

            filled = fill(file).map(|some| images.pick(some.into_iter()));
            // Any error removes the file. That of `fill` is reported below, with its causes.
            let filled = filled.as_ref().map_err(|_| io::ErrorKind::Other)?;
            if self.format == FeaturesFormat::Safetensors {
                file.write_all(&labels(filled))?;
            }

            file.rewind()?;
            file.write_all(&self.header(filled, reserved.len())?)
        });
        let filled = filled?;
        written?;

        if self.format != FeaturesFormat::Safetensors {
            put_beside(self.format, to, &filled)?;
        }
        Ok(filled)
    }

    /// Pads a safetensors header to `at_least` bytes. Each image has an even number of features, so the eight-byte
    /// labels behind them are aligned.
    fn header(&self, index: &Index, at_least: usize) -> io::Result<Vec<u8>> {
        let shape = [index.n_samples() as usize, self.width];
        if self.format != FeaturesFormat::Safetensors {
            return Ok(numpy::header("<f4", &shape));
        }

        let mut about = self.about.clone();
        about.insert("classes", Value::from(index.class_list().outputs()).to_string());
        about.insert(FILES, Value::from_iter(files(index)).to_string());
        about.insert(SIZES, Value::from_iter(sizes(index)).to_string());

        let features = (FEATURES, Dtype::F32, &shape[..]);
        let header = safetensors_file::header([features, ("labels", Dtype::I64, &shape[..1])], &about)?;
        let problem = "the file names do not fit into a safetensors header; write a .npy file instead";
        safetensors_file::padded(&header, at_least).ok_or_else(|| io::Error::other(problem))
    }
}

fn put_beside(format: FeaturesFormat, to: &Path, index: &Index) -> Result<(), OutputError> {
    let put = |ending: &str, content: &[u8]| {
        OUTPUT.write(&to.with_extension(ending), |file| file.write_all(content))
    };

    let header = numpy::header("<i8", &[index.n_samples() as usize]);
    put("labels.npy", &[header, labels(index)].concat())?;
    put(
        "classes.txt",
        (index.class_list().outputs().join("\n") + "\n").as_bytes(),
    )?;
    if format == FeaturesFormat::NpyWithSizes {
        put(SIZES_BESIDE, (sizes(index).join("\n") + "\n").as_bytes())?;
    }
    put(FILES_BESIDE, (files(index).join("\n") + "\n").as_bytes())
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
    let classes = index.class_list();
    let labels = index.entries().map(|entry| i64::from(classes.label(entry.class)));
    labels.flat_map(i64::to_le_bytes).collect()
}
