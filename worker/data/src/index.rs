//! The index of a data folder: all image files of `DIR/CLASS/…/FILE`, ImageNet's layout, or of a [pack].
//!
//! Images that lie directly in the folder have no labels: they form one class without a name.
//!
//! A sample's number is its position in the index, so every machine must use the same order: classes by name,
//! files by class and then by the bytes of their relative path. The index reads names and sizes. The loader
//! and [`check`](crate::check) find files that do not decode.
//!
//! [`Index::open`] walks a folder once. The processes of a machine share the result in the [cache](Cache).

mod cache;
mod columns;
mod left_out;
mod mapped;
mod refusal;
mod walk;

use std::cell::RefCell;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use itertools::Itertools;
use m2t_common::machine_protocol::DatasetInfo;
use m2t_common::sampler::Sample;

use crate::pack::{self, Shard};
pub use cache::Cache;
pub use columns::EntryRef;
pub(crate) use columns::{DraftFile, IndexColumns, IndexDraft};
pub use left_out::LeftOut;
pub(crate) use mapped::map_file;
pub use refusal::IndexError;
pub(crate) use walk::is_image;

/// All image files of a data folder, in the order that numbers the samples. Clones share the data.
#[derive(Clone, Debug)]
pub struct Index {
    root: PathBuf,
    pub(crate) columns: Arc<IndexColumns>,
    /// Empty unless the folder is a pack.
    shards: Arc<[Shard]>,
    origin: IndexOrigin,
    /// Original numbers of the samples that [`Index::pick`] selected, if it was used.
    picked: Option<Arc<[u64]>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IndexOrigin {
    /// Read from the cache; the folder has not changed since it was walked.
    Kept,
    Walked {
        /// Why the cache could not store the index; `None` if it did.
        not_kept: Option<String>,
    },
    Packed,
}

/// Error of [`Index::read_file`]: the file's size differs from the indexed one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("its size changed from {indexed} to {found} bytes since it was indexed")]
pub struct ChangedSize {
    pub indexed: u64,
    pub found: u64,
}

impl Index {
    /// Returns the cached index of the folder `dir` if nothing has changed. Otherwise walks the folder and
    /// caches the result. A pack contains its own index. If `dir` holds the parts of a data set, such as train
    /// and val, opens train.
    pub fn open(dir: &Path, cache: &Cache) -> Result<Self, IndexError> {
        Self::open_with(dir, cache, cache)
    }

    /// Like [`Self::open`], but always walks the folder.
    pub fn open_anew(dir: &Path, cache: &Cache) -> Result<Self, IndexError> {
        Self::open_with(dir, &Cache::none(), cache)
    }

    /// Like [`Self::open_anew`], but without a cache.
    pub fn read(dir: &Path) -> Result<Self, IndexError> {
        Self::open_anew(dir, &Cache::none())
    }

    fn open_with(dir: &Path, find_in: &Cache, keep_in: &Cache) -> Result<Self, IndexError> {
        let place = dir.canonicalize().ok().filter(|place| place.is_dir());
        let place = place.ok_or_else(|| IndexError::Missing(dir.to_owned()))?;
        if let Some((columns, shards)) = pack::open(dir)? {
            return Ok(Self::new(dir, columns, shards, IndexOrigin::Packed));
        }
        if let Some(columns) = find_in.find(&place) {
            return Ok(Self::new(dir, columns, vec![], IndexOrigin::Kept));
        }
        if let Some(train) = walk::training_part(dir)? {
            return Self::open_with(&train, find_in, keep_in);
        }
        let mut draft = walk::walk(dir)?;
        draft.root = place;
        let walked = draft.finish();
        let (columns, not_kept) = match keep_in.keep(&walked) {
            Ok(kept) => (kept, None),
            Err(error) => (walked, Some(error.to_string())),
        };
        Ok(Self::new(dir, columns, vec![], IndexOrigin::Walked { not_kept }))
    }

    fn new(dir: &Path, columns: IndexColumns, shards: Vec<Shard>, origin: IndexOrigin) -> Self {
        Self {
            root: dir.to_owned(),
            columns: Arc::new(columns),
            shards: shards.into(),
            origin,
            picked: None,
        }
    }

    /// Returns an index of these samples only, renumbered in this order. For inspection, not for training.
    pub fn pick(&self, samples: impl Iterator<Item = Sample>) -> Self {
        Self {
            picked: Some(samples.map(|sample| self.row(sample)).collect()),
            ..self.clone()
        }
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    pub fn origin(&self) -> &IndexOrigin {
        &self.origin
    }

    pub fn n_samples(&self) -> u64 {
        let n_picked = self.picked.as_ref().map(|picked| picked.len() as u64);
        n_picked.unwrap_or(self.columns.n_samples())
    }

    pub fn n_classes(&self) -> u32 {
        self.columns.classes().len() as u32
    }

    /// Number of class folders; 0 if the images lie directly in the data folder.
    pub fn n_class_folders(&self) -> u32 {
        self.n_classes() - u32::from(self.classes().eq([""]))
    }

    /// Whether the images have labels. A single class says as little about them as none.
    pub fn has_labels(&self) -> bool {
        self.n_classes() > 1
    }

    /// Names of the class folders, sorted. The name is empty if there are none.
    pub fn classes(&self) -> impl Iterator<Item = &str> {
        self.columns.classes()
    }

    pub fn entry(&self, sample: Sample) -> EntryRef<'_> {
        self.columns.entry(self.row(sample))
    }

    pub fn entries(&self) -> impl Iterator<Item = EntryRef<'_>> {
        (0..self.n_samples()).map(|sample| self.entry(Sample(sample)))
    }

    /// Number of samples and fingerprint: BLAKE3 over the classes' names and each file's relative path, class
    /// and size. Two folders with equal facts number the same samples.
    pub fn facts(&self) -> DatasetInfo {
        self.columns.facts()
    }

    /// Lists what the folder holds besides the samples. A pack holds nothing else.
    pub fn left_out(&self) -> Result<LeftOut, IndexError> {
        match self.origin {
            IndexOrigin::Packed => Ok(LeftOut::default()),
            _ => walk::list(&self.root).map(|(_, left_out)| left_out),
        }
    }

    /// Tells people, in sentences, which part of the folder `dir` this index of it leaves out.
    pub fn notes(&self, dir: &Path) -> Vec<String> {
        let (whole, used) = (dir.display(), self.root.display());
        let part = (self.root != dir).then(|| format!("{whole} holds the parts of a data set; using {used}"));
        part.into_iter().chain(self.columns.notes()).collect()
    }

    /// Returns the path of a sample's file. In a pack, no file exists at this path.
    pub fn locate(&self, sample: Sample) -> PathBuf {
        self.root.join(self.entry(sample).path())
    }

    /// Reads the file of a sample and replaces the content of `bytes`.
    ///
    /// # Errors
    /// The I/O error, which wraps [`ChangedSize`] if the file's size differs from the indexed one.
    pub fn read_file(&self, sample: Sample, bytes: &mut Vec<u8>) -> io::Result<()> {
        bytes.clear();
        let row = self.row(sample);
        if let Some(shard) = self.columns.shard_of(row).and_then(|i| self.shards.get(i)) {
            return shard.read(&self.columns, row, bytes);
        }
        // Each thread reuses one path buffer, because training reads millions of files.
        PATH.with_borrow_mut(|path| {
            let entry = self.entry(sample);
            path.clear();
            path.extend([self.root.as_path(), Path::new(entry.class_name), entry.below]);
            read_whole(path, entry.size, bytes)
        })
    }

    /// Whether the whole folder seems to be away, not a single file: none of some samples has a file.
    pub(crate) fn is_away(&self) -> bool {
        const N_WITNESSES: u64 = 8;
        let last = self.n_samples().saturating_sub(1);
        let mut witnesses = (0..N_WITNESSES).map(|i| Sample(last * i / (N_WITNESSES - 1)));
        // The files of a pack were there when it was opened.
        self.origin == IndexOrigin::Packed || !witnesses.any(|sample| self.locate(sample).is_file())
    }

    /// Returns the BLAKE3 that each file had when it was packed, in sample order; none for a plain folder.
    pub(crate) fn packed_hashes(&self) -> Result<Vec<pack::Hash>, IndexError> {
        let hashes = self.shards.iter().map(|shard| shard.hashes(&self.columns));
        hashes.flatten_ok().collect()
    }

    fn row(&self, Sample(number): Sample) -> u64 {
        self.picked.as_ref().map_or(number, |rows| rows[number as usize])
    }
}

thread_local! {
    static PATH: RefCell<PathBuf> = const { RefCell::new(PathBuf::new()) };
}

/// Reads up to one byte more than `size`, to detect a file that grew.
fn read_whole(path: &Path, size: u64, bytes: &mut Vec<u8>) -> io::Result<()> {
    let file = File::open(path)?;
    bytes.reserve(usize::try_from(size).map_err(io::Error::other)?.saturating_add(1));
    (&file).take(size.saturating_add(1)).read_to_end(bytes)?;
    if bytes.len() as u64 == size {
        return Ok(());
    }
    let found = file.metadata()?.len();
    if found == size {
        // Another process is writing the file, or the disk returned less than the file's size.
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let changed = ChangedSize { indexed: size, found };
    Err(io::Error::new(io::ErrorKind::InvalidData, changed))
}

#[cfg(test)]
mod tests;
