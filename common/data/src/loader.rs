//! Loads batches of views ahead of time, in order, and bit-identical for any number of threads.
//!
//! ```text
//!  sampler ──► window of batches ◄── claim an image ── threads: read → decode → all views → write in place
//!               │ at most `ahead`
//!               └──► next(): waits until the oldest batch is complete; a dropped batch returns its memory
//! ```
//! Threads claim single images, the oldest batch first, and write the views directly to the image's position.
//! The result therefore does not depend on the number of threads or their timing. Buffers are reused, so the
//! loader allocates nothing per image; only the decoding libraries do. For a GPU that makes the views itself, the threads
//! draw their parameters, and decode only the images that it lacks (`resident`).

mod evaluate;
mod files;
pub(crate) mod filler;
mod pending_batch;
mod read_watchdog;
mod resident;
mod unreadable;
mod views;
mod window;

use std::io;
use std::ops::AddAssign;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use m2t_common::protocol::report::LoaderStage;
use m2t_common::recipe::View;
use m2t_common::recipe::sampler::{DistributedSampler, Sample, ViewCycle};
use m2t_common::{Slice, Step};
use m2t_pictures::augment::ViewWindow;
use m2t_pictures::decode::DecodeRules;

use crate::base::error::StoreFailure;
use crate::index::Index;
use files::FileReader;
use filler::Filler;
use window::{FOREVER, Window};

pub use evaluate::{
    CenterCrop, CenterViews, augmented_views, center_views, map_pictures, sketched_views, tile_views,
    whole_pictures,
};
pub use filler::fill_cache;
pub use read_watchdog::SlowFile;
pub use resident::{DrawnImage, ImageFacts, Pixels, ResidentSet};
pub use unreadable::Outage;
pub use views::{ElementType, Views};

#[derive(Clone)]
pub struct LoaderSettings {
    pub index: Arc<Index>,
    pub decoding: DecodeRules,
    pub shards: DistributedSampler,
    /// Slices to load for, in the order of a batch.
    pub slices: Vec<Slice>,
    /// Lets later epochs repeat the random views of earlier ones.
    pub cycle: ViewCycle,
    pub precomputed: PrecomputedFeatures,
    /// At least one. They share their window and their normalisation.
    pub views: Vec<View>,
    pub element: ElementType,
    pub first_step: Step,
    /// The step after that of the last batch.
    pub last_step: u64,
    /// 0 counts as 1.
    pub threads: u32,
    /// If present, a GPU makes the views, and keeps these images. Batches then have [`SliceViews::drawn`] instead of views.
    pub resident: Option<Arc<ResidentSet>>,
    /// Number of batches that are prepared in advance; 0 counts as 1.
    pub ahead: u32,
    /// Time after which a file is read again. After a tenth of it, at most 1 s, an additional thread starts.
    pub read_timeout: Duration,
}

/// The views of one step for the slices of one device.
#[derive(Debug, PartialEq)]
pub struct Batch {
    pub step: Step,
    pub slices: Vec<SliceViews>,
    /// How long [`Loader::next`] waited for this batch.
    pub waited: Duration,
    pub times: StageTimes,
    /// Damaged files, in the order of their positions in the batch.
    pub replaced: Vec<Replacement>,
}

#[derive(Debug, PartialEq)]
pub struct SliceViews {
    pub slice: Slice,
    /// In batch order, including the samples of replaced files.
    pub samples: Vec<Sample>,
    pub views: Vec<Views>,
    /// For each image, if a GPU makes the views.
    pub drawn: Vec<DrawnImage>,
    /// Of the bytes from which each image was decoded; empty if the features are precomputed.
    pub checksums: Vec<u32>,
    /// The part of each image that its views come from; empty if the features are precomputed.
    pub windows: Vec<ViewWindow>,
    /// If present, the content of the views is undefined.
    pub precomputed: Option<PrecomputedImages>,
}

/// Precomputed data of a slice's images, in batch order.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PrecomputedImages {
    /// The features of all images, one after another, as bytes.
    pub features: Vec<u8>,
    /// The class of each image. For a damaged file, the class of its replacement.
    pub classes: Vec<u32>,
}

/// Features of a frozen encoder that are already known, so that their images need not be read again.
#[derive(Clone, Default)]
pub struct PrecomputedFeatures(Option<Arc<Look>>);

type Look = dyn Fn(u64, &[Sample]) -> Lookup + Send + Sync;

/// What is known of the features of a slice's images.
#[derive(Debug)]
pub enum Lookup {
    Known(PrecomputedImages),
    /// The features are known if these images have not changed. The loader reads them, and asks again.
    IfUnchanged(Vec<Sample>),
    Unknown,
}

impl PrecomputedFeatures {
    /// `look` looks up samples, as augmented in an epoch. It runs for each new batch, on the thread that takes batches
    /// from the loader.
    pub fn from_fn(look: impl Fn(u64, &[Sample]) -> Lookup + Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(look)))
    }
}

impl std::fmt::Debug for PrecomputedFeatures {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PrecomputedFeatures")
    }
}

/// A damaged file and the sample that takes its place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replacement {
    /// The sample of the damaged file, which still determines the augmentation.
    pub sample: Sample,
    /// The next sample that decodes.
    pub by: Sample,
    /// Relative to the data folder.
    pub path: PathBuf,
    pub reason: String,
}

#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error("the file {0} was removed after the data folder was indexed; restore it, or begin another run")]
    Missing(PathBuf),
    #[error(
        "the file {path} has {found} bytes, but had {indexed} when the data folder was indexed; restore it, or, if \
         the change is intended, begin another run"
    )]
    Changed { path: PathBuf, indexed: u64, found: u64 },
    /// No file can be found or opened, as if the folder were not mounted.
    #[error("the data folder {folder} is not there; check the disk or the mount")]
    Away { folder: PathBuf, source: io::Error },
    /// Retries did not help, or the error was permanent.
    #[error("the file {path} cannot be read; check its permissions and the disk")]
    Read { path: PathBuf, source: io::Error },
    /// The store is away or denies access, or an object has changed.
    #[error("the data in the bucket cannot be read")]
    Store(#[source] io::Error),
    #[error(
        "{tried} files in a row, from {first} on, cannot be decoded ({reason}); the data folder is damaged"
    )]
    NothingDecodes {
        first: PathBuf,
        reason: String,
        tried: u64,
    },
    #[error("a loader thread panicked ({0}); this is a defect of m2t, please report it")]
    Panicked(String),
    #[error(
        "the loader has no more batches: it reached its last step, returned an error before, or was stopped"
    )]
    Ended,
    #[error(
        "the data folder has {found} images but the run is bound to {expected}; pass the run's data folder"
    )]
    OtherSize { found: u64, expected: u64 },
    #[error("a loader thread cannot be started; lower `run.loader_threads`")]
    Thread(#[source] io::Error),
}

/// Whether a read failed because the storage is away. A file that is too short, for example, has no error of the
/// system.
pub fn is_storage_away(error: &io::Error) -> bool {
    match StoreFailure::within(error) {
        Some(failure) => failure.is_transient(),
        None => error.raw_os_error().is_some() && files::is_transient(error.kind()),
    }
}

impl LoadError {
    /// Whether the storage is away, so that the same read may succeed later.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Away { .. } => true,
            Self::Read { source, .. } | Self::Store(source) => is_storage_away(source),
            _ => false,
        }
    }
}

/// Loads the batches of consecutive steps. Dropping it waits for its threads, but not for reads that hang.
pub struct Loader {
    window: Arc<Window>,
    /// When the owner began to wait for the next batch.
    waiting: Option<Instant>,
    _filler: Option<Filler>,
}

impl Loader {
    pub fn start(settings: LoaderSettings) -> Result<Self, LoadError> {
        Self::start_on(settings, FileReader::on_disk())
    }

    fn start_on(settings: LoaderSettings, reader: FileReader) -> Result<Self, LoadError> {
        let found = settings.index.n_samples();
        let expected = settings.shards.n_samples;
        if found != expected {
            return Err(LoadError::OtherSize { found, expected });
        }

        let loader = Self {
            _filler: Filler::start(&settings.index),
            window: Arc::new(Window::new(settings, reader)),
            waiting: None,
        };
        // If this fails, dropping the loader ends the threads that have started.
        loader.window.start()?;
        Ok(loader)
    }

    pub fn stopper(&self) -> Stopper {
        Stopper(Arc::downgrade(&self.window))
    }

    pub fn watch(&self) -> LoaderWatch {
        LoaderWatch {
            window: Arc::clone(&self.window),
        }
    }

    /// Waits for the next batch. After an error, no batch follows.
    #[expect(
        clippy::should_implement_trait,
        reason = "an iterator's end is no error; a missing batch is one"
    )]
    pub fn next(&mut self) -> Result<Batch, LoadError> {
        loop {
            if let Some(batch) = self.next_within(FOREVER)? {
                return Ok(batch);
            }
        }
    }

    /// Like [`next`](Self::next), but returns `None` if the batch is not complete within `limit`.
    pub fn next_within(&mut self, limit: Duration) -> Result<Option<Batch>, LoadError> {
        let now = Instant::now();
        let began = *self.waiting.get_or_insert(now);
        let batch = self.window.wait(began, now + limit)?;
        if batch.is_some() {
            self.waiting = None;
        }
        Ok(batch)
    }
}

/// Tells any thread why a loader has no batch yet.
pub struct LoaderWatch {
    window: Arc<Window>,
}

impl LoaderWatch {
    /// Number of finished images of the next batch.
    pub fn n_ready(&self) -> usize {
        let state = self.window.lock();
        state.batches.front().map_or(0, |oldest| oldest.n_finished)
    }

    /// Returns since when and why images cannot be read. Reads are repeated until they succeed, so a batch may
    /// take any time.
    pub fn outage(&self) -> Option<Outage> {
        self.window.lock().unreadable.outage()
    }

    /// Files whose reads are slow at this moment. They are detected only while the owner waits for a batch.
    pub fn slow_files(&self) -> Vec<SlowFile> {
        let state = self.window.lock();
        let index = &self.window.settings.index;
        let watchdogs = state.threads.iter().map(|thread| &thread.watchdog);
        watchdogs.filter_map(|read| read.slow_file(index)).collect()
    }
}

/// Ends a loader from any thread, even while its owner waits for a batch. It does not keep the loader's memory.
#[derive(Clone)]
pub struct Stopper(Weak<Window>);

impl Stopper {
    /// Makes [`Loader::next`] fail with [`LoadError::Ended`] at once.
    pub fn stop(&self) {
        if let Some(window) = self.0.upgrade() {
            window.end(LoadError::Ended);
        }
    }
}

impl Drop for Loader {
    fn drop(&mut self) {
        self.window.end(LoadError::Ended);

        let threads = std::mem::take(&mut self.window.lock().threads);
        for thread in threads.into_iter().filter(|thread| !thread.watchdog.is_slow()) {
            // A thread catches its own panics, so the result contains no information.
            let _ = thread.handle.join();
        }
    }
}

// The time that the loader's threads spend in each stage.

/// Sums over all threads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StageTimes {
    pub read: Duration,
    pub decode: Duration,
    pub augment: Duration,
    pub write: Duration,
}

impl StageTimes {
    /// Returns the longest stage. Writing counts as augmentation, because the same measures help.
    pub fn bottleneck(&self) -> LoaderStage {
        let augment = self.augment + self.write;
        if self.read >= self.decode.max(augment) {
            LoaderStage::Read
        } else if self.decode >= augment {
            LoaderStage::Decode
        } else {
            LoaderStage::Augment
        }
    }
}

impl AddAssign for StageTimes {
    fn add_assign(&mut self, other: Self) {
        self.read += other.read;
        self.decode += other.decode;
        self.augment += other.augment;
        self.write += other.write;
    }
}

fn timed<T>(sum: &mut Duration, work: impl FnOnce() -> T) -> T {
    let began = Instant::now();
    let result = work();
    *sum += began.elapsed();
    result
}

#[cfg(test)]
mod tests;

#[cfg(test)]
mod stages_tests {
    use super::*;

    #[test]
    fn the_bottleneck_is_the_stage_that_took_longest() {
        let times = |read, decode, augment, write| {
            let [read, decode, augment, write] = [read, decode, augment, write].map(Duration::from_millis);
            StageTimes {
                read,
                decode,
                augment,
                write,
            }
        };
        assert_eq!(times(5, 4, 3, 1).bottleneck(), LoaderStage::Read);
        assert_eq!(times(3, 5, 3, 1).bottleneck(), LoaderStage::Decode);
        assert_eq!(times(3, 5, 3, 3).bottleneck(), LoaderStage::Augment);
        let mut sum = times(1, 2, 3, 4);
        sum += times(1, 1, 1, 1);
        assert_eq!(sum, times(2, 3, 4, 5));
    }
}
