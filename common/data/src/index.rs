//! The index of a data set: the names, classes and sizes of its images, and the source of their bytes.
//!
//! A sample's number is its position in the index, so every machine must use the same order: classes by name,
//! files by class and then by the bytes of their relative path. Images without a class come first, as a class
//! without a name. The index reads names and sizes. The loader and [`check`](crate::check) find files that do not
//! decode.
//!
//! [`Index::open`] lists a folder or an archive once. The processes of a machine share the result in the
//! [cache](Cache).

pub mod annotated;
mod cache;
mod columns;
mod combine;
pub mod few_labels;
pub mod given;
pub mod held_out;
mod held_out_error;
mod inventory;
pub mod labelled;
pub mod listing;
pub mod matching;
mod merge;
mod open;
pub(crate) mod pack_annotations;
pub(crate) mod reduced;
pub mod run_lists;
mod scan;
pub(crate) mod shards;
mod source;
mod subset;
pub(crate) mod versions;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, OnceLock};

use m2t_common::note::Note;
use m2t_common::protocol::machine::DatasetInfo;
use m2t_common::quality::evaluation::TEST_SPLIT;
use m2t_common::recipe::sampler::{Permutation, Sample};
use m2t_labels::class_list::ClassList;
use m2t_labels::part_name::PartName;

use crate::base::cache::Cache;
use crate::base::error::IndexError;
use crate::names::PathSet;
use crate::names::annotations::masks::MASKS_NOTE;
use crate::names::bundled_labels::LABELS_NOTE;
use crate::names::layout::Purpose;
use crate::names::location::Location;
use crate::storage::bucket::RemoteFile;
use shards::Hash;
use source::Source;

pub use columns::EntryRef;
pub(crate) use columns::{DraftFile, IndexColumns, IndexDraft};
pub use open::Opener;
pub use reduced::CacheNeed;
pub use source::ChangedSize;

/// All images of a data set, in the order that numbers the samples. Clones share the data.
#[derive(Clone, Debug)]
pub struct Index {
    pub(crate) columns: Arc<IndexColumns>,
    source: Arc<dyn Source>,
    contents: Arc<Contents>,
    reduced: Arc<reduced::ReducedCopies>,
    pub(crate) about: Arc<About>,
    /// The indices of the paths that were merged, if there are several.
    parts: Arc<[Self]>,
    /// Original numbers of the samples that [`Index::pick`] selected, if it was used.
    picked: Option<Arc<[u64]>>,
}

/// How an index came about.
#[derive(Clone, Debug)]
pub(crate) struct About {
    root: PathBuf,
    origin: IndexOrigin,
    pub(crate) locations: Vec<Location>,
    /// The files and folders that were taken at each location.
    paths: Vec<PathSet>,
    /// The folder with the [lists](run_lists) of the run that these images were opened for.
    lists: Option<PathBuf>,
    /// Where the user says that the annotations are. Held-out images are opened without them, too.
    annotations: Vec<PathBuf>,
    pub(crate) cache: Cache,
    /// Whether masks count as images. They then do among the held-out images, too.
    takes_masks: bool,
    purpose: Purpose,
    /// The held-out part that the layout found.
    pub(crate) held_out: Option<PathBuf>,
    /// The lists of held-out splits that were named with the other paths, in the order of preference.
    held_out_lists: Vec<PathBuf>,
    /// The images before a list of classes selected among them.
    all_classes: Option<Arc<IndexColumns>>,
    notes: Vec<Note>,
    /// The paths that were merged, if there are several.
    parts: Vec<Arc<Self>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IndexOrigin {
    /// Read from the cache; the data have not changed since they were listed.
    Kept,
    Walked {
        /// Why the cache could not store the index; `None` if it did.
        not_kept: Option<String>,
    },
    Packed,
}

impl Index {
    /// Opens the training images at `data`, which is whatever `--data` takes. See [`Opener::open`].
    pub fn open(data: &Path, cache: &Cache) -> Result<Self, IndexError> {
        Opener::new(cache).open(data)
    }

    /// Like [`Self::open`], but always walks folders, and uses no cache.
    pub fn read(data: &Path) -> Result<Self, IndexError> {
        Opener::new(&Cache::none()).anew().open(data)
    }

    /// Returns an index of these samples only, renumbered in this order. Its facts remain those of all samples.
    pub fn pick(&self, samples: impl Iterator<Item = Sample>) -> Self {
        Self {
            picked: Some(samples.map(|sample| self.row(sample)).collect()),
            ..self.clone()
        }
    }

    /// Returns at most `n` samples from all classes, always the same ones.
    pub fn some(&self, n: u64) -> Vec<Sample> {
        let permutation = Permutation::new(self.n_samples(), 0, 0);
        (0..n.min(self.n_samples()))
            .map(|place| Sample(permutation.at(place)))
            .collect()
    }

    /// Like [`Self::some`], but each class gets an image before any gets a second, and then its share of the `n`.
    pub fn stratified(&self, n: u64) -> Vec<Sample> {
        let mut samples = self.some(self.n_samples());
        if n >= self.n_samples() {
            return samples;
        }

        let class = |sample: &Sample| self.entry(*sample).class as usize;
        let mut sizes = vec![0u32; self.n_classes() as usize];
        let mut with_ranks = Vec::with_capacity(samples.len());
        for sample in samples.drain(..) {
            with_ranks.push((sample, class(&sample), sizes[class(&sample)]));
            sizes[class(&sample)] += 1;
        }

        // The key is the rank as a fraction of its class, so each class is spread evenly over the order.
        with_ranks.sort_by_key(|(_, class, rank)| (u64::from(*rank) << 32) / u64::from(sizes[*class]));
        samples.extend(with_ranks.iter().take(n as usize).map(|(sample, ..)| *sample));
        samples
    }

    /// Returns the number that a sample has in the index from which this one was picked, or else its own.
    pub fn unpicked(&self, sample: Sample) -> Sample {
        Sample(self.row(sample))
    }

    /// Returns the number that a sample has in `whole`, if this index is that one or was picked from it.
    pub fn number_in(&self, whole: &Self, sample: Sample) -> Option<Sample> {
        let is_part = Arc::ptr_eq(&self.columns, &whole.columns) && whole.picked.is_none();
        is_part.then(|| Sample(self.row(sample)))
    }

    /// The folder or archive whose folders are the classes. `--data` takes this path, even if it leads into an archive.
    pub fn root(&self) -> &Path {
        &self.about.root
    }

    /// Returns the roots of all merged paths, as one path. A list stands for itself, because its folder may have other images too.
    pub fn roots(&self) -> PathBuf {
        let named = |part: &Arc<About>| match part.locations.first() {
            Some(Location { list: Some(list), .. }) => list.clone(),
            _ => part.root.clone(),
        };
        let roots = Vec::from_iter(self.about.parts.iter().map(named));
        m2t_bucket::data_paths::join_any(&roots).unwrap_or_else(|| named(&self.about))
    }

    /// Returns the parts of a data set that the names of its [roots](Self::roots) show, such as `val`.
    pub fn splits(&self) -> Vec<&'static str> {
        let roots = m2t_bucket::data_paths::split(&self.roots());
        let parts = roots.iter().filter_map(|root| PartName::parse(root.file_stem()?));
        parts.map(|name| name.part.word()).collect()
    }

    /// Whether any of its images lie in a split that is called `test`.
    pub fn is_test_split(&self) -> bool {
        self.splits().contains(&TEST_SPLIT)
    }

    /// Returns the index of each path that was merged into this one, if there are several.
    pub fn parts(&self) -> &[Self] {
        &self.parts
    }

    pub fn origin(&self) -> &IndexOrigin {
        &self.about.origin
    }

    pub fn n_samples(&self) -> u64 {
        let n_picked = self.picked.as_ref().map(|picked| picked.len() as u64);
        n_picked.unwrap_or(self.columns.n_samples())
    }

    pub fn n_classes(&self) -> u32 {
        self.columns.classes().len() as u32
    }

    /// Number of classes that have a name.
    pub fn n_class_folders(&self) -> u32 {
        self.n_classes() - u32::from(self.classes().next() == Some(""))
    }

    /// Whether images have labels. A single class says as little about them as none.
    pub fn has_labels(&self) -> bool {
        self.n_class_folders() > 1
    }

    /// Names of the classes, sorted. The first is empty if there are images without a class.
    pub fn classes(&self) -> impl Iterator<Item = &str> {
        self.columns.classes()
    }

    /// Returns the number and the name of each class.
    pub fn class_list(&self) -> ClassList {
        self.columns.class_list()
    }

    /// Returns the samples in the order of their labels, which is the same for folders, shards and tables.
    pub fn in_label_order(&self) -> Self {
        let classes = self.class_list();
        let mut samples = Vec::from_iter((0..self.n_samples()).map(Sample));
        samples.sort_by_cached_key(|sample| classes.label(self.entry(*sample).class));
        self.pick(samples.into_iter())
    }

    /// Returns the samples in an order in which every class has one outside the places that are `kept_out`, if the others suffice.
    /// Only the samples of classes that would have none change places.
    pub fn sparing_classes(&self, kept_out: &BTreeSet<Sample>) -> Self {
        let class = |sample: Sample| self.entry(sample).class as usize;
        let mut order = Vec::from_iter((0..self.n_samples()).map(Sample));
        let mut n_trained = vec![0u64; self.n_classes() as usize];
        for sample in order.iter().filter(|sample| !kept_out.contains(sample)) {
            n_trained[class(*sample)] += 1;
        }

        let shuffled = self.some(self.n_samples()).into_iter();
        let mut trained = shuffled.filter(|sample| !kept_out.contains(sample));
        for &sample in kept_out {
            if n_trained[class(sample)] == 0
                && let Some(spare) = trained.find(|other| n_trained[class(*other)] > 1)
            {
                n_trained[class(sample)] += 1;
                n_trained[class(spare)] -= 1;
                order.swap(sample.0 as usize, spare.0 as usize);
            }
        }
        self.pick(order.into_iter())
    }

    pub fn entry(&self, sample: Sample) -> EntryRef<'_> {
        self.columns.entry(self.row(sample))
    }

    pub fn entries(&self) -> impl Iterator<Item = EntryRef<'_>> {
        (0..self.n_samples()).map(|sample| self.entry(Sample(sample)))
    }

    /// Number of samples and fingerprint: BLAKE3 over the classes' names and each file's relative path, class
    /// and size. Two data sets with equal facts number the same samples.
    pub fn facts(&self) -> DatasetInfo {
        self.columns.facts()
    }

    /// What was guessed about the data, and what this index leaves out of them. Every command tells people.
    pub fn notes(&self) -> &[Note] {
        &self.about.notes
    }

    /// Returns the notes that count the files which arrived after the run began.
    pub fn notes_on_late_files(&self) -> impl Iterator<Item = &Note> {
        self.notes_starting_with(scan::LATE_NOTE)
    }

    /// Whether these are the images of a run, although a new run would select others from the same paths.
    pub fn ignores_lists(&self) -> bool {
        self.notes_starting_with(run_lists::LISTS_NOTE).next().is_some()
    }

    /// Returns the held-out part that the data hold beside these images.
    pub fn held_out_part(&self) -> Option<&Path> {
        self.about.held_out.as_deref()
    }

    /// Returns the note that names the labels, unless the classes are folders or come from a pack.
    pub(crate) fn labels_note(&self) -> Option<&Note> {
        self.notes_starting_with(LABELS_NOTE).next()
    }

    pub(crate) fn leaves_out_masks(&self) -> bool {
        self.notes_starting_with(MASKS_NOTE).next().is_some()
    }

    fn notes_starting_with(&self, words: &'static str) -> impl Iterator<Item = &Note> {
        let notes = self.notes().iter();
        notes.filter(move |note| note.text().starts_with(words))
    }

    /// Returns where people find a sample. In a pack or an archive, no file exists at this path.
    pub fn locate(&self, sample: Sample) -> PathBuf {
        self.source.describe(self.row(sample))
    }

    /// Reads the file of a sample and replaces the content of `bytes`.
    ///
    /// # Errors
    /// The I/O error, which wraps [`ChangedSize`] if the file's size differs from the indexed one.
    pub fn read_file(&self, sample: Sample, bytes: &mut Vec<u8>) -> io::Result<()> {
        let row = self.row(sample);
        self.source.read(row, bytes)?;
        self.note_content(row, || Content::of(bytes));
        Ok(())
    }

    /// Like [`Self::read_file`], for work that goes on after a damaged file. The inner error is the reason why the file
    /// is damaged. The outer one is a bucket's, and says nothing about the file.
    pub(crate) fn try_read_file(
        &self,
        sample: Sample,
        bytes: &mut Vec<u8>,
    ) -> Result<Result<(), String>, IndexError> {
        match self.read_file(sample, bytes).map_err(IndexError::of_store) {
            Ok(()) => Ok(Ok(())),
            Err(Ok(of_store)) => Err(of_store),
            Err(Err(error)) => Ok(Err(format!("the file cannot be read: {error}"))),
        }
    }

    /// Whether the whole storage of a sample seems to be away, not a single file.
    pub(crate) fn is_away(&self, sample: Sample) -> bool {
        self.source.is_away(self.row(sample))
    }

    /// Whether any of the data lie in a bucket.
    pub fn is_in_bucket(&self) -> bool {
        let mut locations = self.about.locations.iter();
        locations.any(|location| location.volume.remote(&location.folder).is_some())
    }

    /// Returns the objects in buckets that hold the samples.
    pub(crate) fn objects(&self) -> Vec<RemoteFile> {
        self.source.objects()
    }

    /// Returns the BLAKE3 that each file had when it was packed, in sample order; none unless all are in packs.
    pub(crate) fn packed_hashes(&self) -> Result<Vec<Hash>, IndexError> {
        self.source.hashes()
    }

    fn row(&self, Sample(number): Sample) -> u64 {
        self.picked.as_ref().map_or(number, |rows| rows[number as usize])
    }
}

// Tells images apart by their content, without a read of its own.
//
// An index knows only names and sizes, so it stays the same when an image is rewritten at an equal size. Times of files
// would not do either: machines with their own copies of the data share what they compute from them. An image in a
// bucket has the ETag of its object. Any other is hashed when the loader reads it.

/// A positive number that changes with the bytes of an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Content(pub i64);

/// By row; 0 while it is unknown. Unset until somebody wants them.
#[derive(Debug, Default)]
struct Contents(OnceLock<Vec<AtomicI64>>);

impl Index {
    /// Makes this index and its clones note the content of each image that they read from now on.
    pub fn note_contents(&self) {
        let unknown = || (0..self.columns.n_samples()).map(|_| AtomicI64::new(0)).collect();
        self.contents.0.get_or_init(unknown);
    }

    /// Returns `None` if the image must be read first. Never waits for storage.
    pub fn content(&self, sample: Sample) -> Option<Content> {
        let row = self.row(sample);
        if let Some(etag) = self.source.etag(row) {
            return Some(Content::of(etag.to_string().as_bytes()));
        }
        let noted = self.contents.0.get()?[row as usize].load(Ordering::Relaxed);
        (noted > 0).then_some(Content(noted))
    }

    fn note_content(&self, row: u64, content: impl FnOnce() -> Content) {
        if let Some(all) = self.contents.0.get() {
            all[row as usize].store(content().0, Ordering::Relaxed);
        }
    }
}

impl Content {
    pub fn of(bytes: &[u8]) -> Self {
        let hash = blake3::hash(bytes);
        let first = std::array::from_fn(|i| hash.as_bytes()[i]);
        Self((u64::from_le_bytes(first) >> 1 | 1).cast_signed())
    }
}

#[cfg(test)]
mod tests;
