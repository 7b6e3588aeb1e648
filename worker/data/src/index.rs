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

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use m2t_common::machine_protocol::DatasetInfo;
use m2t_common::sampler::Sample;

use crate::pack::{self, Shard};
pub use crate::source::ChangedSize;
use crate::source::{FolderSource, PackSource, Source};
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
    source: Arc<dyn Source>,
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
        let columns = Arc::new(columns);
        let source: Arc<dyn Source> = match origin {
            IndexOrigin::Packed => Arc::new(PackSource {
                root: dir.to_owned(),
                columns: Arc::clone(&columns),
                shards,
            }),
            _ => Arc::new(FolderSource {
                root: dir.to_owned(),
                columns: Arc::clone(&columns),
            }),
        };
        Self {
            root: dir.to_owned(),
            columns,
            source,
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
        self.source.describe(self.row(sample))
    }

    /// Reads the file of a sample and replaces the content of `bytes`.
    ///
    /// # Errors
    /// The I/O error, which wraps [`ChangedSize`] if the file's size differs from the indexed one.
    pub fn read_file(&self, sample: Sample, bytes: &mut Vec<u8>) -> io::Result<()> {
        self.source.read(self.row(sample), bytes)
    }

    /// Whether the whole folder seems to be away, not a single file: none of some samples has a file.
    pub(crate) fn is_away(&self) -> bool {
        self.source.is_away()
    }

    /// Returns the BLAKE3 that each file had when it was packed, in sample order; none for a plain folder.
    pub(crate) fn packed_hashes(&self) -> Result<Vec<pack::Hash>, IndexError> {
        self.source.hashes()
    }

    fn row(&self, Sample(number): Sample) -> u64 {
        self.picked.as_ref().map_or(number, |rows| rows[number as usize])
    }
}

#[cfg(test)]
mod tests;
