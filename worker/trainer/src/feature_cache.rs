//! Caches the features of a frozen network: the encoder of a linear evaluation that repeats its views, or the teacher
//! of a distillation.
//!
//! ```text
//!  computed features ──► own file, one record per image ─┐ output folder, features/…/
//!  next batch ◄── records of all its images, verified ◄──┴─ files of all other processes
//! ```
//! Processes never wait for each other. Missing, truncated or damaged records are computed again. The cache
//! therefore saves only time, and changes no result in any placement. This relies on an image having the same
//! features to the bit on every device and in every batch, as the equal digests of all placements do.
//! A record names the content of its image, so that an image that was rewritten between two starts has none.

mod contents;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use itertools::izip;
use m2t_common::sampler::Sample;
use m2t_data::Index;
use m2t_data::loader::{PrecomputedFeatures, PrecomputedImages};
use m2t_torch::bytes_of;
use parking_lot::Mutex;
use tch::{Kind, Tensor};

pub use contents::Content;
use contents::Contents;

const FOLDER: &str = "features";
/// Bytes of a record's head: the epoch of the view, the sample, its content and its class, eight bytes each.
const HEAD: usize = 32;
/// Bytes of a record's checksum: the first ones of the BLAKE3 of head and features.
const CHECK: usize = 8;
/// How often to look for records of other processes.
const REFRESH_INTERVAL: Duration = Duration::from_millis(200);

/// The features cached by all processes of a run.
#[derive(Debug)]
pub struct FeatureCache {
    output: PathBuf,
    /// The text by which a shared output folder is recognised.
    probe: Option<String>,
    folder: PathBuf,
    /// Number of features per image.
    width: usize,
    kind: Kind,
    contents: Contents,
    inner: Mutex<CacheState>,
}

/// What features were computed from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ViewKey {
    /// The epoch in which the view was drawn.
    pub epoch: u64,
    pub sample: Sample,
    pub content: Content,
}

#[derive(Debug, Default)]
struct CacheState {
    own: OwnFile,
    files: Vec<CacheFile>,
    places: BTreeMap<ViewKey, RecordLocation>,
    looked: Option<Instant>,
}

#[derive(Debug)]
struct CacheFile {
    path: PathBuf,
    file: Arc<File>,
    /// Number of records whose locations are known.
    n_known: u32,
}

/// Index of a file, and of its record. Kept small, because there are millions of records.
#[derive(Clone, Copy, Debug)]
struct RecordLocation {
    file: u32,
    number: u32,
}

/// The file that this process writes.
#[derive(Debug, Default)]
enum OwnFile {
    #[default]
    NotYet,
    /// Index of the file.
    Open(u32),
    /// The file cannot be written.
    GivenUp,
}

impl FeatureCache {
    /// Creates the cache of a run. `network` says how the features are computed. Records of another network, data set or
    /// version are ignored.
    pub fn of(output: &Path, network: &str, index: &Index, width: i64, kind: Kind) -> Self {
        let (data, version) = (index.facts().fingerprint, env!("CARGO_PKG_VERSION"));
        let name = blake3::hash(format!("{network}\n{data}\n{version}\n{HEAD}\n").as_bytes());
        Self {
            output: output.to_owned(),
            probe: None,
            folder: output.join(FOLDER).join(&name.to_hex()[..16]),
            width: width.unsigned_abs() as usize,
            kind,
            contents: Contents::new(index),
            inner: Mutex::default(),
        }
    }

    /// Makes the cache create nothing in an output folder that lacks this `probe`.
    pub fn with_probe(self, probe: Option<String>) -> Self {
        Self { probe, ..self }
    }

    /// Returns the lookup with which a loader skips cached images.
    pub fn precomputed(self: &Arc<Self>) -> PrecomputedFeatures {
        let cache = Arc::clone(self);
        PrecomputedFeatures::from_fn(move |epoch, samples| cache.get(epoch, samples))
    }

    /// Returns features [n, d], and int64 labels `[n]`.
    pub fn tensors(&self, known: &PrecomputedImages) -> [Tensor; 2] {
        let size = [known.classes.len() as i64, self.width as i64];
        let features = Tensor::from_data_size(&known.features, &size, self.kind);
        [features, labels(&known.classes)]
    }

    /// Adds features [n, d] of views drawn in `epoch`. After a write error, nothing more is cached.
    pub fn insert(&self, epoch: u64, samples: &[Sample], features: &Tensor, classes: &[u32]) {
        let keys: Vec<_> = samples.iter().map(|sample| self.key(epoch, *sample)).collect();
        self.insert_as(&keys, features, classes);
    }

    /// Returns the key of a view, or `None` if its image cannot be read now.
    pub fn key(&self, epoch: u64, sample: Sample) -> Option<ViewKey> {
        let content = self.contents.of(sample)?;
        Some(ViewKey {
            epoch,
            sample,
            content,
        })
    }

    /// Like [`Self::insert`], without reading the images. Leaves out the rows that have no key.
    pub fn insert_as(&self, keys: &[Option<ViewKey>], features: &Tensor, classes: &[u32]) {
        assert_eq!(features.kind(), self.kind, "features are of one kind");
        let mut inner = self.inner.lock();
        if matches!(inner.own, OwnFile::GivenUp) {
            return;
        }
        let bytes = bytes_of(features);
        let mut records = Vec::with_capacity(keys.len() * self.record());
        for (key, class, feature) in izip!(keys, classes, bytes.chunks_exact(self.feature())) {
            let Some(key) = key.filter(|key| !inner.places.contains_key(key)) else {
                continue;
            };
            let begin = records.len();
            let content = key.content.0.cast_unsigned();
            for number in [key.epoch, key.sample.0, content, u64::from(*class)] {
                records.extend(number.to_le_bytes());
            }
            records.extend(feature);
            records.extend(check(&records[begin..]));
        }
        if let Err(error) = self.append(&mut inner, &records) {
            inner.own = OwnFile::GivenUp;
            tracing::warn!(
                "cannot cache features in {}: {error}; they will be computed again in each epoch",
                self.folder.display()
            );
        }
    }

    /// Whether a record of the view is known. It may still turn out to be damaged, or to be of another content.
    pub fn contains(&self, epoch: u64, sample: Sample) -> bool {
        let with = |content| ViewKey {
            epoch,
            sample,
            content: Content(content),
        };
        let inner = self.inner.lock();
        inner
            .places
            .range(with(i64::MIN)..=with(i64::MAX))
            .next()
            .is_some()
    }

    /// Finds all that other processes have written until now.
    pub fn look_again(&self) {
        self.refresh(&mut self.inner.lock());
    }

    /// Size of an image's features in bytes.
    fn feature(&self) -> usize {
        self.width * self.kind.elt_size_in_bytes()
    }

    /// Size of a record in bytes.
    pub fn record(&self) -> usize {
        HEAD + self.feature() + CHECK
    }

    fn append(&self, inner: &mut CacheState, records: &[u8]) -> io::Result<()> {
        if matches!(inner.own, OwnFile::NotYet) {
            if let Some(probe) = &self.probe {
                m2t_run_files::probe::require(&self.output, probe)?;
            }
            fs::create_dir_all(&self.folder)?;
            inner.own = OwnFile::Open(u32::try_from(inner.files.len()).unwrap_or(u32::MAX));
            inner.files.push(CacheFile::create(&self.folder)?);
        }
        let OwnFile::Open(own) = inner.own else {
            return Ok(());
        };
        // A single write, so that other processes rarely see a partial record. Its checksum would reveal it.
        (&*inner.files[own as usize].file).write_all(records)?;
        self.look_at(own, inner);
        Ok(())
    }

    /// Returns the features of all `samples`, or `None` if one of them is missing.
    pub fn get(&self, epoch: u64, samples: &[Sample]) -> Option<PrecomputedImages> {
        // No file is read for images that have no records.
        let has_records = |sample: &Sample| self.contains(epoch, *sample);
        if !samples.iter().all(has_records) {
            self.refresh_if_due();
            if !samples.iter().all(has_records) {
                return None;
            }
        }
        let mut known = PrecomputedImages::default();
        let mut record = vec![0; self.record()];
        for sample in samples {
            let key = self.key(epoch, *sample)?;
            let (file, number) = self.locate(key).or_else(|| {
                self.refresh_if_due();
                self.locate(key)
            })?;
            let is_sound = file.read_exact_at(&mut record, self.offset(number)).is_ok();
            let (body, found) = record.split_at(HEAD + self.feature());
            let (of, class) = head(body);
            if !is_sound || check(body) != found || of != key {
                // Forgets the record, so that the image is computed again.
                self.inner.lock().places.remove(&key);
                return None;
            }
            known.features.extend(&body[HEAD..]);
            known.classes.push(u32::try_from(class).ok()?);
        }
        Some(known)
    }

    /// Returns the file of a record, and its number there.
    fn locate(&self, key: ViewKey) -> Option<(Arc<File>, u32)> {
        let inner = self.inner.lock();
        let RecordLocation { file, number } = *inner.places.get(&key)?;
        Some((Arc::clone(&inner.files[file as usize].file), number))
    }

    fn refresh_if_due(&self) {
        let mut inner = self.inner.lock();
        if inner.looked.is_none_or(|at| at.elapsed() > REFRESH_INTERVAL) {
            inner.looked = Some(Instant::now());
            self.refresh(&mut inner);
        }
    }

    /// Finds the records written since the last refresh. Ignores folders and files that cannot be read.
    fn refresh(&self, inner: &mut CacheState) {
        for entry in fs::read_dir(&self.folder).into_iter().flatten().flatten() {
            let path = entry.path();
            if !inner.files.iter().any(|source| source.path == path)
                && let Ok(file) = File::open(&path)
            {
                inner.files.push(CacheFile::new(path, file));
            }
        }
        for file in 0..inner.files.len() {
            self.look_at(file as u32, inner);
        }
    }

    fn look_at(&self, file: u32, inner: &mut CacheState) {
        let source = &mut inner.files[file as usize];
        let length = source.file.metadata().map_or(0, |about| about.len());
        let n_records = u32::try_from(length / self.record() as u64).unwrap_or(u32::MAX);
        for number in source.n_known..n_records {
            let mut bytes = [0; HEAD];
            if source.file.read_exact_at(&mut bytes, self.offset(number)).is_ok() {
                let (key, _) = head(&bytes);
                // The first record counts, because a damaged one may have the key of another image.
                let location = inner.places.entry(key);
                location.or_insert(RecordLocation { file, number });
            }
        }
        source.n_known = source.n_known.max(n_records);
    }

    fn offset(&self, number: u32) -> u64 {
        u64::from(number) * self.record() as u64
    }
}

/// Converts classes to int64 `[n]`, as the loss expects them.
pub fn labels(classes: &[u32]) -> Tensor {
    Tensor::from_slice(&classes.iter().map(|class| i64::from(*class)).collect::<Vec<_>>())
}

impl CacheFile {
    fn new(path: PathBuf, file: File) -> Self {
        let (file, n_known) = (Arc::new(file), 0);
        Self { path, file, n_known }
    }

    /// Creates this process's file, with the first unused number.
    fn create(folder: &Path) -> io::Result<Self> {
        let mut options = File::options();
        options.read(true).append(true).create_new(true);
        for path in (0u32..).map(|number| folder.join(format!("{number}.records"))) {
            match options.open(&path) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                opened => return Ok(Self::new(path, opened?)),
            }
        }
        Err(io::Error::other("there are too many files"))
    }
}

/// Returns the key and the class of a record.
fn head(record: &[u8]) -> (ViewKey, u64) {
    let [epoch, sample, content, class] =
        std::array::from_fn(|i| u64::from_le_bytes(record.as_chunks().0[i]));
    let key = ViewKey {
        epoch,
        sample: Sample(sample),
        content: Content(content.cast_signed()),
    };
    (key, class)
}

fn check(body: &[u8]) -> [u8; CHECK] {
    let hash = blake3::hash(body);
    std::array::from_fn(|i| hash.as_bytes()[i])
}

#[cfg(test)]
mod tests;
