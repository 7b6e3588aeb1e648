//! The files in which users have features: those of `m2t features`, and NumPy's `.npz` with an array of names.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use itertools::Itertools;
use m2t_common::network::tensors::converted;
use m2t_common::recipe::sampler::Sample;
use m2t_common::some_of;
use m2t_data::{Index, labels};
use safetensors::Dtype;

use super::names::{Names, NamesBuilder};
use super::numpy::{Array, Element};
use super::output::{FILES, FILES_BESIDE, FINGERPRINT, SIZES, SIZES_BESIDE};
use super::{FEATURES, FeaturesError, KEY, NAMES, Naming};
use crate::safetensors_file::{self, SafetensorsFile};
use crate::snapshot::NamedBytes;

/// The largest list of names or sizes beside an `.npy`. The names of ImageNet-21k take 0.4 GiB.
const LARGEST_LIST: u64 = 3 << 29;

const HOW: &str = "save both with numpy.savez(FILE, features=ROWS, files=[str(path) for path in PATHS])";
/// The recipe's limit for `low_dim`.
const WIDEST: usize = 65_536;
/// Endings of files in which people keep features, and no model.
const TABLES: [&str; 9] = [
    "csv", "tsv", "txt", "jsonl", "parquet", "feather", "arrow", "xls", "xlsx",
];
/// Rows that are passed on at a time.
const BLOCK: usize = 1024;
/// Pairs of images of equal size whose bytes are compared.
const N_COMPARED: usize = 256;

pub struct FeatureFile {
    path: PathBuf,
    /// [N, d].
    features: Array,
    dtype: Dtype,
    names: Names,
    /// Of the images, if `m2t features` wrote the file.
    fingerprint: Option<String>,
    /// The bytes of each row's image, if `m2t features` wrote the file since 0.12.
    sizes: Option<Vec<u64>>,
}

/// What a file has, before it is checked.
struct Found {
    features: Array,
    names: NamesBuilder,
    fingerprint: Option<String>,
    sizes: Option<Vec<u64>>,
}

impl FeatureFile {
    /// Returns `None` for a file that holds no features, and may hold a model.
    pub fn open(path: &Path) -> Result<Option<Self>, FeaturesError> {
        if !path.is_file() {
            return Ok(None);
        }

        let ending = path.extension().unwrap_or_default();
        if TABLES.iter().any(|table| ending.eq_ignore_ascii_case(table)) {
            let problem = format!(
                "is a table, and m2t reads features and the names of their images from an .npz file; {HOW}"
            );
            return Err(FeaturesError::content(path.display(), problem));
        }

        let found = match SafetensorsFile::open(path).map_err(explain(path))? {
            Some(file) => of_safetensors(path, &file)?,
            None => Array::all_in(path)
                .map_err(explain(path))?
                .map(|arrays| of_numpy(path, &arrays))
                .transpose()?,
        };
        found.map(|found| Self::checked(path, found)).transpose()
    }

    fn checked(path: &Path, found: Found) -> Result<Self, FeaturesError> {
        let refuse = |problem: String| Err(FeaturesError::content(path.display(), problem));
        let features = found.features;
        let names = found.names.finish();

        let &[n_rows @ 2..=usize::MAX, 1..=WIDEST] = &features.shape[..] else {
            return refuse(format!(
                "has features of the shape {:?}; give one row of at most {WIDEST} numbers for each image",
                features.shape
            ));
        };
        let Element::Float(dtype @ (Dtype::F16 | Dtype::BF16 | Dtype::F32 | Dtype::F64)) = features.element
        else {
            return refuse(
                "has features that are no floats; convert them with astype(\"float32\")".to_owned(),
            );
        };
        if names.len() != n_rows {
            return refuse(format!(
                "has {n_rows} rows and {} names; give each row one name",
                names.len()
            ));
        }
        if names.doubled().next().is_some() {
            return refuse(format!(
                "has several rows for {}; keep one for each image, and name it by its path",
                some_of(names.doubled())
            ));
        }

        Ok(Self {
            path: path.to_owned(),
            fingerprint: found.fingerprint,
            sizes: found.sizes.filter(|sizes| sizes.len() == n_rows),
            features,
            dtype,
            names,
        })
    }

    pub fn width(&self) -> usize {
        self.features.shape[1]
    }

    /// Fails unless each image has a row. Returns a sentence if the rows may be those of other images.
    pub fn check(&self, train: &Index) -> Result<Option<String>, FeaturesError> {
        let file = self.path.display().to_string();
        let root = train.root().display();
        let naming = Naming::of_training(&self.names, train, &file)?;
        if let Some(folder) = naming.other_folder(train) {
            return Ok(Some(format!(
                "the rows of {file} below {folder} are taken for the images of {root}"
            )));
        }

        let is_other = match &self.sizes {
            Some(sizes) => train.entries().any(|image| {
                naming
                    .row(&self.names, image)
                    .is_some_and(|row| sizes[row] != image.size)
            }),
            // The fingerprint is that of all rows, so it says nothing about a part of them.
            None => {
                let differs = self
                    .fingerprint
                    .as_ref()
                    .is_some_and(|own| *own != train.facts().fingerprint);
                differs && self.names.len() as u64 == train.n_samples()
            }
        };
        Ok(is_other.then(|| {
            format!("{file} has the names of the images of {root}, but was computed from other files; compute it again unless they show the same")
        }))
    }

    /// Returns the places of an `earlier` image and of another one in `train`, if the two have the same row.
    pub(crate) fn reused_row(
        &self,
        earlier: &Index,
        train: &Index,
    ) -> Result<Option<[PathBuf; 2]>, FeaturesError> {
        let mut pairs = Vec::new();
        for pair in self
            .samples_by_row(earlier)?
            .into_iter()
            .zip(self.samples_by_row(train)?)
        {
            if let (Some(old), Some(new)) = pair
                && earlier.locate(old) != train.locate(new)
            {
                pairs.push((old, new));
            }
        }

        let read = |images: &Index, sample| {
            let mut bytes = Vec::new();
            images.read_file(sample, &mut bytes).ok().map(|()| bytes)
        };
        let by_size = pairs
            .iter()
            .find(|(old, new)| earlier.entry(*old).size != train.entry(*new).size);
        let mut some = pairs.iter().step_by(pairs.len().div_ceil(N_COMPARED).max(1));
        let other = by_size.or_else(|| some.find(|(old, new)| read(earlier, *old) != read(train, *new)));
        Ok(other.map(|(old, new)| [earlier.locate(*old), train.locate(*new)]))
    }

    fn samples_by_row(&self, images: &Index) -> Result<Vec<Option<Sample>>, FeaturesError> {
        let naming = Naming::of_training(&self.names, images, &self.path.display().to_string())?;
        let mut by_row = vec![None; self.names.len()];
        for (sample, image) in (0..).map(Sample).zip(images.entries()) {
            if let Some(row) = naming.row(&self.names, image) {
                by_row[row] = Some(sample);
            }
        }
        Ok(by_row)
    }

    /// Passes on the features of the `images` in float32, some at a time and in the order of the file.
    pub fn for_each_block<E: From<FeaturesError>>(
        &self,
        images: &Index,
        mut take: impl FnMut(&[Sample], &[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let by_row = self.samples_by_row(images)?;

        let mut samples = Vec::new();
        let mut bytes = Vec::new();
        let mut taken = Ok(());
        let read = self.for_each_row(|number, row| {
            if let Some(sample) = by_row[number] {
                samples.push(sample);
                bytes.extend_from_slice(row);
            }
            if samples.len() == BLOCK || (number + 1 == by_row.len() && !samples.is_empty()) {
                if taken.is_ok() {
                    taken = take(&samples, &bytes);
                }
                samples.clear();
                bytes.clear();
            }
        });
        read.map_err(explain(&self.path))?;
        taken
    }

    /// Writes the table that a run keeps. What is wrong with the numbers is a [`FeaturesError`] in the error.
    pub(crate) fn write_table(&self, write: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        let names = self.names.text().as_bytes();
        let tensors = [
            (FEATURES, Dtype::F32, &*self.features.shape),
            (NAMES, Dtype::U8, &[names.len()]),
        ];
        let about = BTreeMap::from([(KEY, String::new())]);
        write(&safetensors_file::header(tensors, &about)?)?;

        let mut not_finite = Vec::new();
        let mut first = None;
        let mut are_equal = true;
        let mut written = Ok(());
        let read = self.for_each_row(|number, row| {
            let (values, _) = row.as_chunks();
            if !values.iter().all(|value| f32::from_le_bytes(*value).is_finite()) {
                not_finite.push(number);
            }
            are_equal &= first.get_or_insert_with(|| row.to_vec()) == row;
            if written.is_ok() {
                written = write(row);
            }
        });
        read.map_err(|error| io::Error::other(explain(&self.path)(error)))?;
        written?;

        let problem = if !not_finite.is_empty() {
            let names = some_of(not_finite.iter().map(|row| self.names.get(*row)));
            format!("has features that are not finite for {names}; compute them again, in float32")
        } else if are_equal {
            "has the same features for all images, which teach nothing; check the program that computed them"
                .to_owned()
        } else {
            return write(names);
        };
        let refusal = FeaturesError::content(self.path.display(), problem);
        Err(io::Error::other(refusal))
    }

    /// Calls `look` with each row in float32.
    fn for_each_row(&self, mut look: impl FnMut(usize, &[u8])) -> io::Result<()> {
        let n_rows = self.names.len();
        let width = self.width();
        let size = self.dtype.bitsize() / 8;
        let n_bytes = n_rows * width * size;

        self.features.read(&self.path, |bytes| {
            // The columns are stored one after the other.
            let mut whole = Vec::new();
            if self.features.is_fortran && bytes.take(n_bytes as u64).read_to_end(&mut whole)? < n_bytes {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }

            let mut row = NamedBytes {
                dtype: self.dtype,
                shape: vec![width],
                bytes: vec![0; width * size],
            };
            for number in 0..n_rows {
                if self.features.is_fortran {
                    for (column, value) in row.bytes.chunks_mut(size).enumerate() {
                        value.copy_from_slice(&whole[(column * n_rows + number) * size..][..size]);
                    }
                } else {
                    bytes.read_exact(&mut row.bytes)?;
                }
                let floats = converted(&row, Dtype::F32).expect("they are floats");
                look(number, &floats.bytes);
            }
            Ok(())
        })
    }
}

/// Reads what `m2t features` writes, and a run's own table.
fn of_safetensors(path: &Path, file: &SafetensorsFile) -> Result<Option<Found>, FeaturesError> {
    let Some(info) = file.header.info(FEATURES) else {
        return Ok(None);
    };

    let mut names = NamesBuilder::default();
    if let Some(own) = file.header.info(NAMES).filter(|_| file.about(KEY).is_some()) {
        let text = file.bytes(own).map_err(explain(path))?;
        for name in String::from_utf8_lossy(&text).split_terminator('\0') {
            names.push(name);
        }
    } else {
        let listed = file
            .about(FILES)
            .and_then(|json| serde_json::from_str::<Vec<String>>(json).ok());
        let Some(listed) = listed else {
            let problem = format!("has features without the names of their images; {HOW}");
            return Err(FeaturesError::content(path.display(), problem));
        };
        listed.iter().for_each(|name| names.push(name));
    }

    let range = file.start + info.data_offsets.0 as u64..file.start + info.data_offsets.1 as u64;
    Ok(Some(Found {
        features: Array::plain(Element::Float(info.dtype), info.shape.clone(), range),
        fingerprint: file.about(FINGERPRINT).cloned(),
        sizes: file.about(SIZES).and_then(|json| serde_json::from_str(json).ok()),
        names,
    }))
}

fn of_numpy(path: &Path, arrays: &[Array]) -> Result<Found, FeaturesError> {
    let refuse = |problem: &str| FeaturesError::content(path.display(), format!("{problem}; {HOW}"));
    let one_of = |usual: &[&str], fits: fn(&Array) -> bool| {
        let named = arrays.iter().find(|array| usual.contains(&&*array.name));
        named.or_else(|| arrays.iter().filter(|array| fits(array)).exactly_one().ok())
    };
    let features = one_of(&[FEATURES, ""], |array| array.shape.len() > 1);
    let features = features.ok_or_else(|| refuse("does not show which of its arrays are the features"))?;
    let is_text = |array: &Array| matches!(array.element, Element::Characters(_) | Element::Bytes(_));

    let mut names = NamesBuilder::default();
    let mut sizes = None;
    if features.name.is_empty() {
        let beside = path.with_extension(FILES_BESIDE);
        let shown = beside.display().to_string();
        let text = m2t_run_files::if_found(m2t_system::read_at_most(&beside, LARGEST_LIST))
            .map_err(FeaturesError::read(&beside))?;
        let Some(text) = text else {
            let problem = format!("has no names of images, which belong into {shown}, one a line");
            return Err(refuse(&problem));
        };
        let lines = labels::lines(&shown, &text)
            .map_err(|_| refuse(&format!("has its names in {shown}, which is not text in UTF-8")))?;
        lines.iter().for_each(|name| names.push(name));

        let listed = m2t_system::read_text_at_most(&path.with_extension(SIZES_BESIDE), LARGEST_LIST)
            .unwrap_or_default();
        sizes = listed.lines().map(|size| size.parse().ok()).collect();
    } else {
        let listed = one_of(&["files", NAMES, "paths"], is_text)
            .filter(|array| is_text(array) && array.shape.len() == 1);
        let listed = listed.ok_or_else(|| refuse("has no array of texts that clearly names the images"))?;
        listed
            .read(path, |bytes| read_texts(listed, bytes, &mut names))
            .map_err(explain(path))?;
    }

    Ok(Found {
        features: features.clone(),
        names,
        fingerprint: None,
        sizes,
    })
}

fn read_texts(array: &Array, bytes: &mut dyn Read, names: &mut NamesBuilder) -> io::Result<()> {
    let mut one = match array.element {
        Element::Characters(n) => vec![0; size_of::<char>() * n],
        Element::Bytes(n) => vec![0; n],
        _ => return Err(io::ErrorKind::InvalidData.into()),
    };

    for _ in 0..array.shape[0] {
        bytes.read_exact(&mut one)?;
        if let Element::Bytes(_) = array.element {
            names.push(&String::from_utf8_lossy(&one));
        } else {
            let (codes, _) = one.as_chunks();
            let codes = codes.iter().map(|code| u32::from_le_bytes(*code));
            let codes = codes.take_while(|code| *code > 0);
            let letters = codes.map(|code| char::from_u32(code).unwrap_or(char::REPLACEMENT_CHARACTER));
            names.push(&String::from_iter(letters));
        }
    }
    Ok(())
}

/// Tells damage from a disk that fails.
fn explain(path: &Path) -> impl Fn(io::Error) -> FeaturesError {
    move |error| match error.kind() {
        io::ErrorKind::UnexpectedEof => {
            FeaturesError::content(path.display(), "ends too early; write or copy it again")
        }
        io::ErrorKind::InvalidData | io::ErrorKind::InvalidInput => FeaturesError::content(
            path.display(),
            format!("is damaged ({error}); write or copy it again"),
        ),
        _ => FeaturesError::read(path)(error),
    }
}
