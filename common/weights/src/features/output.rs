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
/// A file of patch features has these two tensors instead of `features`: the cells of all images, and each image's rows and columns.
const PATCHES: &str = "patches";
const GRIDS: &str = "grids";
const GRIDS_BESIDE: &str = "grids.npy";
/// More than any file holds.
const MOST_CELLS: usize = 1 << 40;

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
    pub rows: FeatureRows,
}

/// What a file has one row for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FeatureRows {
    Images,
    /// The cells of each image's grid, row by row.
    Patches,
}

/// The images whose features were written.
#[derive(Debug, Default)]
pub struct WrittenImages {
    pub samples: Vec<Sample>,
    /// The rows and columns of each, if the features are those of patches.
    pub grids: Vec<[i64; 2]>,
}

impl WrittenImages {
    pub fn n_cells(&self) -> usize {
        self.grids
            .iter()
            .map(|[rows, columns]| (rows * columns) as usize)
            .sum()
    }

    fn grid_bytes(&self) -> Vec<u8> {
        self.grids
            .iter()
            .flatten()
            .flat_map(|side| side.to_le_bytes())
            .collect()
    }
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
    pub fn check(self, to: &Path, rows: FeatureRows) -> Result<(), OutputError> {
        self.files(to, rows)
            .iter()
            .try_for_each(|file| OUTPUT.check(file))
    }

    fn files(self, to: &Path, rows: FeatureRows) -> Vec<PathBuf> {
        let endings = ["npy", "labels.npy", "classes.txt", FILES_BESIDE];
        let mut files = Vec::from(endings.map(|ending| to.with_extension(ending)));
        match self {
            Self::Safetensors => return vec![to.to_owned()],
            Self::Npy => {}
            Self::NpyWithSizes => files.push(to.with_extension(SIZES_BESIDE)),
        }
        if rows == FeatureRows::Patches {
            files.push(to.with_extension(GRIDS_BESIDE));
        }
        files
    }
}

impl FeaturesOutput {
    /// Writes the file completely or not at all, and returns which of the `images` it has. `fill` writes the rows in float32.
    pub fn write<E: From<OutputError>>(
        mut self,
        to: &Path,
        images: &Index,
        fill: impl FnOnce(&mut File) -> Result<WrittenImages, E>,
    ) -> Result<WrittenImages, E> {
        self.about.insert(FINGERPRINT, images.facts().fingerprint);

        let mut filled: Result<WrittenImages, E> = Ok(WrittenImages::default());
        let mut index = images.clone();
        let written = OUTPUT.write(to, |file| {
            // The header of all images reserves the room for that of any part of them.
            let reserved = self.header(images, MOST_CELLS, 0)?;
            file.write_all(&reserved)?;

            filled = fill(file);
            // Any error removes the file. That of `fill` is reported below, with its causes.
            let filled = filled.as_ref().map_err(|_| io::ErrorKind::Other)?;
            index = images.pick(filled.samples.iter().copied());
            if self.format == FeaturesFormat::Safetensors {
                file.write_all(&labels(&index))?;
                file.write_all(&filled.grid_bytes())?;
            }

            file.rewind()?;
            file.write_all(&self.header(&index, filled.n_cells(), reserved.len())?)
        });
        let filled = filled?;
        written?;

        if self.format != FeaturesFormat::Safetensors {
            put_beside(self.format, to, &index, &filled)?;
        }
        Ok(filled)
    }

    /// Pads a safetensors header to `at_least` bytes. Each image has an even number of features, so the eight-byte
    /// labels behind them are aligned.
    fn header(&self, index: &Index, n_cells: usize, at_least: usize) -> io::Result<Vec<u8>> {
        let n_images = index.n_samples() as usize;
        let (name, shape) = match self.rows {
            FeatureRows::Images => (FEATURES, [n_images, self.width]),
            FeatureRows::Patches => (PATCHES, [n_cells, self.width]),
        };
        if self.format != FeaturesFormat::Safetensors {
            return Ok(numpy::header("<f4", &shape));
        }

        let mut about = self.about.clone();
        about.insert("classes", Value::from(index.class_list().outputs()).to_string());
        about.insert(FILES, Value::from_iter(files(index)).to_string());
        about.insert(SIZES, Value::from_iter(sizes(index)).to_string());

        let of_grids = [n_images, 2];
        let mut tensors = vec![
            (name, Dtype::F32, &shape[..]),
            ("labels", Dtype::I64, &of_grids[..1]),
        ];
        if self.rows == FeatureRows::Patches {
            tensors.push((GRIDS, Dtype::I64, &of_grids));
        }
        let header = safetensors_file::header(tensors, &about)?;
        let problem = "the file names do not fit into a safetensors header; write a .npy file instead";
        safetensors_file::padded(&header, at_least).ok_or_else(|| io::Error::other(problem))
    }
}

fn put_beside(
    format: FeaturesFormat,
    to: &Path,
    index: &Index,
    filled: &WrittenImages,
) -> Result<(), OutputError> {
    let put = |ending: &str, content: &[u8]| {
        OUTPUT.write(&to.with_extension(ending), |file| file.write_all(content))
    };

    let header = numpy::header("<i8", &[index.n_samples() as usize]);
    put("labels.npy", &[header, labels(index)].concat())?;
    put(
        "classes.txt",
        (index.class_list().outputs().join("\n") + "\n").as_bytes(),
    )?;
    if !filled.grids.is_empty() {
        let header = numpy::header("<i8", &[filled.grids.len(), 2]);
        put(GRIDS_BESIDE, &[header, filled.grid_bytes()].concat())?;
    }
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
