//! The window of batches in progress, which the loader's threads and its owner share.
//!
//! ```text
//!  batch: claimed 0..n ──► finished n ──► taken by the owner; a new batch enters the window
//!  window: open ──► ended (stopped, returned an error, or a thread panicked): no image is claimed any more
//! ```
//! Threads take the window's lock twice per image, only for bookkeeping, and work on pictures without it.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use m2t_common::{Step, error_chain};
use m2t_pictures::augment::{Canvas, Normalization, ViewKey, ViewParameters, ViewWindow};
use m2t_system::parallel::{catch_panic, lock};

use super::files::{DecodeScratch, FileReader};
use super::pending_batch::{ClaimPurpose, FinishedImage, ImageClaim, PendingBatch};
use super::read_watchdog::{ReadWatchdog, slow_after};
use super::resident::{DrawnImage, ImageFacts, Pixels};
use super::unreadable::Unreadable;
use super::views::ViewPool;
use super::{Batch, LoadError, LoaderSettings, StageTimes, timed};

/// Maximum number of additional threads. If more threads hang, the whole storage hangs.
const MAX_SUBSTITUTES: usize = 32;

pub(super) struct Window {
    pub(super) settings: LoaderSettings,
    reader: FileReader,
    pool: ViewPool,
    state: Mutex<WindowState>,
    /// Signals an image to claim, or the end of the window.
    work: Condvar,
    /// Signals that the oldest batch is complete, or the end of the window.
    progress: Condvar,
}

#[derive(Default)]
pub(super) struct WindowState {
    /// Consecutive steps, the oldest first.
    pub(super) batches: VecDeque<PendingBatch>,
    /// These images are claimed before all others, as soon as they are due.
    pub(super) unreadable: Unreadable,
    pub(super) threads: Vec<LoaderThread>,
    /// Once the window has ended, what the owner gets instead of the next batch.
    end: Option<LoadError>,
}

pub(super) struct LoaderThread {
    pub(super) handle: JoinHandle<()>,
    pub(super) watchdog: ReadWatchdog,
}

impl Window {
    pub(super) fn new(settings: LoaderSettings, reader: FileReader) -> Self {
        Self {
            settings,
            reader,
            pool: ViewPool::default(),
            state: Mutex::default(),
            work: Condvar::new(),
            progress: Condvar::new(),
        }
    }

    pub(super) fn start(self: &Arc<Self>) -> Result<(), LoadError> {
        let mut state = self.lock();
        self.fill(&mut state, self.settings.first_step.0);
        self.check_threads(&mut state)
    }

    /// Waits until the oldest batch is complete, and removes it from the window. `began` is when the owner
    /// first asked for it.
    pub(super) fn wait(self: &Arc<Self>, began: Instant, until: Instant) -> Result<Option<Batch>, LoadError> {
        let mut state = self.lock();
        let oldest = loop {
            if state.end.is_some() || state.batches.is_empty() {
                return Err(state.end.replace(LoadError::Ended).unwrap_or(LoadError::Ended));
            }

            if let Some(oldest) = state.batches.pop_front_if(|oldest| oldest.is_complete()) {
                if oldest.purpose == ClaimPurpose::Views {
                    break oldest;
                }
                // This batch only read its files, so the step is planned again with what is known now.
                let again = PendingBatch::new(oldest.step, Some(oldest.purpose), &self.settings, &self.pool);
                state.batches.push_front(again);
                self.work.notify_all();
                continue;
            }

            self.check_threads(&mut state)?;
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(None);
            }
            let pause = left.min(slow_after(self.settings.read_timeout));
            let waited = self.progress.wait_timeout(state, pause);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
        };

        let mut batch = oldest.into_batch().inspect_err(|_| {
            state.end = Some(LoadError::Ended);
            self.work.notify_all();
        })?;
        self.fill(&mut state, batch.step.0 + 1);
        batch.waited = began.elapsed();
        Ok(Some(batch))
    }

    /// Lets each thread finish its current image and exit.
    pub(super) fn end(&self, reason: LoadError) {
        self.lock().end.get_or_insert(reason);
        self.work.notify_all();
        self.progress.notify_all();
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, WindowState> {
        lock(&self.state)
    }

    /// Adds batches while there is room, and wakes the threads for them. The window begins at step `first`.
    fn fill(&self, state: &mut WindowState, first: u64) {
        let steps = (first..self.settings.last_step).take(self.settings.ahead.max(1) as usize);
        for step in steps.skip(state.batches.len()) {
            let batch = PendingBatch::new(Step(step), None, &self.settings, &self.pool);
            if !batch.is_complete() {
                self.work.notify_all();
            }
            state.batches.push_back(batch);
        }
    }

    /// Schedules another read of files that hang, and starts threads until enough of them are not slow.
    fn check_threads(self: &Arc<Self>, state: &mut WindowState) -> Result<(), LoadError> {
        let timeout = self.settings.read_timeout;
        let lost = |thread: &LoaderThread| thread.watchdog.check(timeout);
        for claim in Vec::from_iter(state.threads.iter().filter_map(lost)) {
            let path = self.settings.index.locate(claim.sample);
            let reason = format!("the file {} cannot be read within {timeout:?}", path.display());
            state.postpone(claim, reason);
            self.work.notify_one();
        }

        for _ in state.threads.len()..self.n_threads() + state.n_slow().min(MAX_SUBSTITUTES) {
            let window = Arc::clone(self);
            let scratch = DecodeScratch::new(self.settings.decoding);
            let watchdog = scratch.watchdog.clone();
            // A panic ends the window, so that the owner gets an error instead of waiting.
            let life = move || {
                if let Err(message) = catch_panic(|| window.work(scratch)) {
                    window.end(LoadError::Panicked(message));
                }
            };
            let builder = thread::Builder::new().name("m2t-loader".to_owned());
            let handle = builder.spawn(life).map_err(LoadError::Thread)?;
            state.threads.push(LoaderThread { handle, watchdog });
        }
        Ok(())
    }

    fn work(&self, mut scratch: DecodeScratch) {
        let first = &self.settings.views[0];
        let mut canvas = Canvas::new(first.pixels, Normalization::of(&first.augment));

        let mut state = self.lock();
        while let Some(claim) = self.claim(state) {
            let finished = self.make(claim, &mut scratch, &mut canvas);

            state = self.lock();
            let Some(finished) = finished else { continue };
            state.unreadable.remove(&claim);
            let batch = state.batch(claim).expect("an unfinished batch stays");
            batch.finish(claim.place, finished);
            if state.batches.front().is_some_and(PendingBatch::is_complete) {
                self.progress.notify_one();
            }
        }
    }

    /// Waits for an image. Returns `None` if the thread must exit.
    fn claim(&self, mut state: MutexGuard<'_, WindowState>) -> Option<ImageClaim> {
        while state.end.is_none() {
            let n_substitutes = state.threads.len().saturating_sub(self.n_threads());
            if n_substitutes > 0 && n_substitutes > state.n_slow() {
                let this = thread::current().id();
                state.threads.retain(|other| other.handle.thread().id() != this);
                // This thread may have postponed an image, of which those that sleep know nothing.
                self.work.notify_all();
                break;
            }

            let due = state.unreadable.claim();
            if let Some(claim) = due.or_else(|| state.batches.iter_mut().find_map(PendingBatch::claim)) {
                return Some(claim);
            }

            let pause = state.unreadable.next_due().unwrap_or(FOREVER);
            let waited = self.work.wait_timeout(state, pause);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        None
    }

    /// Makes the views of an image. Returns `None` if it cannot be read now, or another thread was faster.
    fn make(
        &self,
        claim: ImageClaim,
        scratch: &mut DecodeScratch,
        canvas: &mut Canvas,
    ) -> Option<FinishedImage> {
        let settings = &self.settings;
        let resident = settings
            .resident
            .as_ref()
            .filter(|_| claim.purpose == ClaimPurpose::Views);
        if let Some(facts) = resident.and_then(|set| set.find(claim.sample)) {
            return self.draw_resident(claim, facts);
        }
        scratch.claim = Some(claim);

        let result = match claim.purpose {
            ClaimPurpose::Views => self.reader.find(&settings.index, claim.sample, scratch),
            ClaimPurpose::Content => self
                .reader
                .read(&settings.index, claim.sample, scratch)
                .map(|()| None),
        };
        let mut times = std::mem::take(&mut scratch.times);
        if let Err(error) = &result
            && error.is_transient()
        {
            self.lock().postpone(claim, error_chain(error));
            return None;
        }

        // Of two threads that have read the same image, only the first gets its parts.
        let mut parts = self.lock().batch(claim)?.waiting[claim.place].take()?;

        let image = &scratch.image;
        let has_views = result.is_ok() && claim.purpose == ClaimPurpose::Views;
        let n_views = if has_views { parts.len() } else { 0 };
        let size = (image.width, image.height);
        for (view, part) in parts.iter_mut().enumerate().take(n_views) {
            canvas.set_side(settings.views[view].pixels);
            timed(&mut times.augment, || {
                self.draw(claim, size, view).render(image, canvas);
            });
            timed(&mut times.write, || settings.element.write(canvas, part));
        }
        let drawn = resident.filter(|_| has_views).map(|set| {
            let offer = || set.offer(image, &settings.views, self.draw_all(claim, size), canvas);
            timed(&mut times.augment, offer)
        });

        let checksum = scratch.checksum();
        Some(FinishedImage {
            parts,
            drawn,
            result,
            checksum,
            window: has_views.then(|| self.window_of(claim, size)),
            times,
        })
    }

    /// Draws the views of an image that the GPU has. Returns `None` if another thread was faster.
    fn draw_resident(&self, claim: ImageClaim, facts: ImageFacts) -> Option<FinishedImage> {
        let parts = self.lock().batch(claim)?.waiting[claim.place].take()?;
        let mut times = StageTimes::default();
        let views = timed(&mut times.augment, || self.draw_all(claim, facts.size));

        Some(FinishedImage {
            parts,
            drawn: Some(DrawnImage {
                pixels: Pixels::Resident,
                views,
            }),
            result: Ok(facts.replacement),
            checksum: facts.checksum,
            window: Some(self.window_of(claim, facts.size)),
            times,
        })
    }

    fn draw_all(&self, claim: ImageClaim, size: (u32, u32)) -> Vec<ViewParameters> {
        let views = 0..self.settings.views.len();
        views.map(|view| self.draw(claim, size, view)).collect()
    }

    fn draw(&self, claim: ImageClaim, size: (u32, u32), view: usize) -> ViewParameters {
        ViewParameters::of_view(&self.settings.views[view], size, self.key(claim, view))
    }

    fn window_of(&self, claim: ImageClaim, size: (u32, u32)) -> ViewWindow {
        ViewWindow::of(&self.settings.views[0].augment, size, self.key(claim, 0).window())
    }

    fn key(&self, claim: ImageClaim, view: usize) -> ViewKey {
        ViewKey {
            seed: self.settings.shards.seed,
            epoch: claim.epoch,
            sample: claim.sample,
            view,
        }
    }

    fn n_threads(&self) -> usize {
        self.settings.threads.max(1) as usize
    }
}

impl WindowState {
    fn batch(&mut self, claim: ImageClaim) -> Option<&mut PendingBatch> {
        let is_its = |batch: &&mut PendingBatch| batch.step == claim.step && batch.purpose == claim.purpose;
        self.batches.iter_mut().find(is_its)
    }

    /// Schedules another read of an image, unless another thread has read it meanwhile.
    fn postpone(&mut self, claim: ImageClaim, reason: String) {
        let batch = self.batch(claim);
        if batch.is_some_and(|batch| batch.waiting[claim.place].is_some()) {
            self.unreadable.add(claim, reason);
        }
    }

    fn n_slow(&self) -> usize {
        let slow = self.threads.iter().filter(|thread| thread.watchdog.is_slow());
        slow.count()
    }
}

/// Limit of a single wait. [`Loader::next`](super::Loader::next) then waits again.
pub(super) const FOREVER: Duration = Duration::from_secs(3600);
