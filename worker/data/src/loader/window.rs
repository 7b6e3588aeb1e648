//! The window of batches in progress, which the loader's threads and its owner share.
//!
//! ```text
//!  batch: claimed 0..n ──► finished n ──► taken by the owner; a new batch enters the window
//!  window: open ──► ended (stopped, returned an error, or a thread panicked): no image is claimed any more
//! ```
//! Threads take the window's lock twice per image, only for bookkeeping, and work on pictures without it.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use m2t_common::recipe::AugmentOn;
use m2t_common::sampler::Sample;
use m2t_common::{Step, error_chain};

use super::files::{DecodeScratch, FileReader};
use super::pending_batch::{CompletedBatch, FinishedImage, Parts, PendingBatch};
use super::read_watchdog::{ReadAlert, ReadLimits, ReadWatchdog};
use super::stages::timed;
use super::unreadable::{Outage, Unreadable};
use super::views::ViewPool;
use super::{LoadError, LoaderSettings, SlowFile};
use crate::augment::{Canvas, Normalization, ViewKey, ViewParameters};
use crate::decode::{Image, panic_text};

/// Maximum number of additional threads. If more threads hang, the whole storage hangs.
const MAX_SUBSTITUTES: usize = 32;

#[derive(Debug)]
pub(super) struct Window {
    settings: LoaderSettings,
    limits: ReadLimits,
    reader: FileReader,
    pool: Arc<ViewPool>,
    state: Mutex<WindowState>,
    /// Signals an image to claim, or the end of the window.
    work: Condvar,
    /// Signals that the oldest batch is complete, or the end of the window.
    progress: Condvar,
}

#[derive(Debug)]
struct WindowState {
    /// Consecutive steps, the oldest first.
    batches: VecDeque<PendingBatch>,
    /// These images are claimed before all others, as soon as they are due.
    unreadable: Unreadable,
    next_step: u64,
    end: Option<WindowEnd>,
    /// Number of threads that wait for an image to claim.
    n_asleep: usize,
    /// Number of threads, without those that are slow.
    n_working: usize,
    watches: Vec<Arc<ReadWatchdog>>,
}

#[derive(Debug)]
enum WindowEnd {
    Stopped,
    Panicked(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ImageClaim {
    step: Step,
    epoch: u64,
    place: usize,
    sample: Sample,
}

#[derive(Debug)]
pub(super) enum WaitOutcome {
    Complete(CompletedBatch),
    /// So many threads hang that the owner must start `n_threads` others.
    Short {
        n_threads: usize,
    },
    TooLong,
}

impl Window {
    pub(super) fn new(settings: LoaderSettings, reader: FileReader) -> Self {
        let view_size = settings.format.view_size(settings.pixels);
        let size = settings.shards.batch_per_rank as usize * view_size;
        let window = Self {
            limits: ReadLimits::of(settings.read_timeout),
            reader,
            pool: ViewPool::new(settings.format, size),
            state: Mutex::new(WindowState {
                batches: VecDeque::new(),
                unreadable: Unreadable::default(),
                next_step: settings.first_step.0,
                end: None,
                n_asleep: 0,
                n_working: 0,
                watches: Vec::new(),
            }),
            work: Condvar::new(),
            progress: Condvar::new(),
            settings,
        };
        window.fill(&mut window.lock());
        window
    }

    /// Waits until the oldest batch is complete, and removes it from the window.
    pub(super) fn wait(&self, deadline: Instant) -> Result<WaitOutcome, LoadError> {
        let mut state = self.lock();
        loop {
            match &state.end {
                Some(WindowEnd::Stopped) => return Err(LoadError::Ended),
                Some(WindowEnd::Panicked(message)) => return Err(LoadError::Panicked(message.clone())),
                None => {}
            }
            match state.batches.front() {
                None => return Err(LoadError::Ended),
                Some(oldest) if oldest.is_complete() => break,
                Some(_) => {}
            }
            let n_threads = self.check_readers(&mut state);
            if n_threads > 0 {
                return Ok(WaitOutcome::Short { n_threads });
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(WaitOutcome::TooLong);
            }
            let pause = left.min(self.limits.slow);
            let waited = self.progress.wait_timeout(state, pause);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        let oldest = state.batches.pop_front().expect("it was just looked at");
        match oldest.content(&self.settings, &self.pool) {
            Ok(content) => {
                self.fill(&mut state);
                Ok(WaitOutcome::Complete(content))
            }
            Err(error) => {
                state.end = Some(WindowEnd::Stopped);
                self.work.notify_all();
                Err(error)
            }
        }
    }

    /// Lets each thread finish its current image and exit.
    pub(super) fn stop(&self) {
        self.end(WindowEnd::Stopped);
    }

    fn end(&self, end: WindowEnd) {
        self.lock().end.get_or_insert(end);
        self.work.notify_all();
        self.progress.notify_all();
    }

    /// Number of finished images of the oldest batch.
    pub(super) fn n_ready(&self) -> usize {
        self.lock().batches.front().map_or(0, PendingBatch::n_finished)
    }

    pub(super) fn outage(&self) -> Option<Outage> {
        self.lock().unreadable.outage()
    }

    pub(super) fn slow_files(&self) -> Vec<SlowFile> {
        let slow = self.lock();
        let slow = slow.watches.iter().filter_map(|watchdog| watchdog.slow());
        slow.map(|(sample, waited)| SlowFile {
            path: self.settings.index.entry(sample).path(),
            waited,
        })
        .collect()
    }

    /// Registers a thread that is about to start.
    pub(super) fn enter(&self) -> Arc<ReadWatchdog> {
        let watchdog = Arc::default();
        let mut state = self.lock();
        state.watches.push(Arc::clone(&watchdog));
        state.n_working += 1;
        watchdog
    }

    /// Runs a thread. A panic ends the window, so that the owner gets an error instead of waiting.
    pub(super) fn work(&self, watchdog: &Arc<ReadWatchdog>) {
        let life = || {
            let normalization = Normalization::of(&self.settings.augment);
            let canvas = || Canvas::new(self.settings.pixels, normalization);
            let (mut scratch, mut canvases) =
                (DecodeScratch::new(Arc::clone(watchdog)), [canvas(), canvas()]);
            let mut finished = None;
            while let Some(claim) = self.finish_and_claim(finished.take(), watchdog) {
                finished = self
                    .make(claim, &mut scratch, &mut canvases)
                    .map(|finished| (claim, finished));
            }
        };
        if let Err(panic) = catch_unwind(AssertUnwindSafe(life)) {
            self.end(WindowEnd::Panicked(panic_text(panic.as_ref())));
        }
        self.lock().watches.retain(|other| !Arc::ptr_eq(other, watchdog));
    }

    /// Stores a finished image and waits for the next. Returns `None` if the thread must exit.
    fn finish_and_claim(
        &self,
        finished: Option<(ImageClaim, FinishedImage)>,
        watchdog: &Arc<ReadWatchdog>,
    ) -> Option<ImageClaim> {
        let mut state = self.lock();
        if let Some((claim, finished)) = finished {
            state.unreadable.remove(&claim);
            let batch = state.batch(claim.step);
            batch
                .expect("a batch stays until its last image is finished")
                .finish(claim.place, finished);
            self.notify_if_complete(&state);
        }
        loop {
            if state.end.is_some() {
                return None;
            }
            if state.n_working > self.n_threads() {
                state.n_working -= 1;
                state.watches.retain(|other| !Arc::ptr_eq(other, watchdog));
                return None;
            }
            if let Some(claim) = state.claim() {
                return Some(claim);
            }
            state.n_asleep += 1;
            let pause = state.unreadable.next_due().unwrap_or(FOREVER);
            let waited = self.work.wait_timeout(state, pause);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
            state.n_asleep -= 1;
        }
    }

    /// Makes both views of an image. Returns `None` if it cannot be read now, or another thread was faster.
    fn make(
        &self,
        claim: ImageClaim,
        scratch: &mut DecodeScratch,
        canvases: &mut [Canvas; 2],
    ) -> Option<FinishedImage> {
        scratch.begin(claim);
        let found = self.reader.find(&self.settings.index, claim.sample, scratch);
        let n_slow = std::mem::take(&mut scratch.n_slow);
        if let Some(error) = found.as_ref().err().filter(|error| error.may_pass()) {
            self.postpone(claim, n_slow, error);
            return None;
        }
        let mut parts = self.take_parts(claim, n_slow)?;
        let mut times = scratch.times;
        if found.is_ok() {
            timed(&mut times.augment, || {
                self.draw(&scratch.image, claim, canvases);
            });
            timed(&mut times.write, || {
                for (canvas, part) in canvases.iter().zip(&mut parts).take(self.settings.n_views) {
                    self.settings.format.write(canvas, part);
                }
            });
        }
        Some(FinishedImage {
            parts,
            result: found,
            times,
        })
    }

    fn postpone(&self, claim: ImageClaim, n_slow: usize, error: &LoadError) {
        let mut state = self.lock();
        state.n_working += n_slow;
        if state.is_missing(claim) {
            state.unreadable.add(claim, error_chain(error));
        }
    }

    fn take_parts(&self, claim: ImageClaim, n_slow: usize) -> Option<Parts> {
        let mut state = self.lock();
        // `check_readers` subtracted the thread when its read was slow. Now it works again.
        state.n_working += n_slow;
        state.batch(claim.step)?.take_parts(claim.place)
    }

    fn draw(&self, image: &Image, claim: ImageClaim, canvases: &mut [Canvas; 2]) {
        for (view, canvas) in canvases.iter_mut().enumerate().take(self.settings.n_views) {
            let key = ViewKey {
                seed: self.settings.shards.seed,
                epoch: claim.epoch,
                sample: claim.sample,
                view,
            };
            let view = ViewParameters::draw(&self.settings.augment, (image.width, image.height), key);
            match self.settings.augment_on {
                AugmentOn::Cpu => view.render(image, canvas),
                AugmentOn::Device => view.crop(image, canvas),
            }
        }
    }

    /// Schedules another read of files that hang. Returns how many threads must start in place of slow ones.
    fn check_readers(&self, state: &mut WindowState) -> usize {
        let limits = self.limits;
        let changes: Vec<_> = state
            .watches
            .iter()
            .filter_map(|watchdog| watchdog.check(limits))
            .collect();
        for change in changes {
            match change {
                ReadAlert::Slow => state.n_working = state.n_working.saturating_sub(1),
                ReadAlert::Lost(claim) if state.is_missing(claim) => {
                    let path = self.settings.index.locate(claim.sample);
                    let (path, limit) = (path.display(), self.limits.lost);
                    let reason = format!("the file {path} cannot be read within {limit:?}");
                    state.unreadable.add(claim, reason);
                    self.work.notify_one();
                }
                ReadAlert::Lost(_) => {}
            }
        }
        let room = (self.n_threads() + MAX_SUBSTITUTES).saturating_sub(state.watches.len());
        self.n_threads().saturating_sub(state.n_working).min(room)
    }

    fn notify_if_complete(&self, state: &WindowState) {
        if state.batches.front().is_some_and(PendingBatch::is_complete) {
            self.progress.notify_one();
        }
    }

    /// Adds batches while there is room, and wakes waiting threads for them.
    fn fill(&self, state: &mut WindowState) {
        let room = self.settings.ahead.max(1) as usize;
        let mut n_images = 0;
        while state.batches.len() < room && state.next_step < self.settings.last_step {
            let batch = PendingBatch::new(Step(state.next_step), &self.settings, &self.pool);
            n_images += batch.n_left();
            state.batches.push_back(batch);
            state.next_step += 1;
        }
        for _ in 0..n_images.min(state.n_asleep) {
            self.work.notify_one();
        }
    }

    fn n_threads(&self) -> usize {
        self.settings.threads.max(1) as usize
    }

    /// Ignores a poisoned lock: a panic ends the window anyway, and its data are not used again.
    fn lock(&self) -> MutexGuard<'_, WindowState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl WindowState {
    fn batch(&mut self, step: Step) -> Option<&mut PendingBatch> {
        self.batches.iter_mut().find(|batch| batch.step == step)
    }

    /// Whether no thread has made the image yet.
    fn is_missing(&mut self, claim: ImageClaim) -> bool {
        let batch = self.batch(claim.step);
        batch.is_some_and(|batch| batch.is_waiting(claim.place))
    }

    fn claim(&mut self) -> Option<ImageClaim> {
        if let Some(claim) = self.unreadable.claim() {
            return Some(claim);
        }
        self.batches.iter_mut().find_map(|batch| {
            let (place, sample) = batch.claim()?;
            Some(ImageClaim {
                step: batch.step,
                epoch: batch.epoch,
                place,
                sample,
            })
        })
    }
}

/// Limit of a single wait. [`Loader::next`](super::Loader::next) then waits again.
pub(super) const FOREVER: Duration = Duration::from_secs(3600);
