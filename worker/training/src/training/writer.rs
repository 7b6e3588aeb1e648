//! Writes checkpoints on a separate thread while training continues. The thread lives as long as the process:
//! a checkpoint requested in a generation that broke is still written, and reported under that generation.
//!
//! On a full disk, the caches give up their room first. A write that still fails does not end training. An operator can free a full disk within minutes, and the next
//! checkpoint has the progress made meanwhile. Only the last checkpoint of a group, and one that is to be kept, have no substitute. The
//! writer retries such a one until it is written, a later one is requested, or the next generation begins, in which another
//! device may write.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::time::Duration;

use m2t_common::Generation;
use m2t_common::protocol::report::{CheckpointReport, DeviceEvent};
use m2t_data::Cache;
use m2t_encoder::embedding::cache;
use m2t_encoder::state::checkpoint::{CheckpointError, CheckpointMetadata, write};
use m2t_encoder::state::frozen::{BufferPool, FileOrderedState, FrozenState};
use m2t_run_files::checkpoints::CHECKPOINTS;
use m2t_run_files::probe;
use m2t_system::is_disk_full;

use crate::link::EventSink;
use crate::link::membership::{Membership, Quiesced};

const RETRY_DELAY: Duration = Duration::from_secs(2);

/// What to do if a checkpoint cannot be written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WritePolicy {
    /// Report the failure, and rely on the next checkpoint.
    BestEffort,
    /// The same for a checkpoint that the recipe does not ask for, and that only serves to go back to after a fault.
    Fallback,
    /// Retry until it is written; for the last checkpoint of a group, and those of `run.keep_every`.
    Required,
}

pub struct CheckpointJob {
    /// Generation under which the result is reported.
    pub generation: Generation,
    /// The output folder or spool.
    pub output: PathBuf,
    /// The text by which a shared output folder is recognised.
    pub probe: Option<String>,
    pub frozen: FrozenState,
    /// Time that training waited for the copy of the state.
    pub stall: Duration,
    pub metadata: CheckpointMetadata,
    pub policy: WritePolicy,
}

enum WriterRequest {
    Write(Box<CheckpointJob>),
    /// Signals when all earlier requests are done.
    Flush(SyncSender<()>),
}

/// Writes frozen states one at a time, in the order of the requests, and reports the result of each.
pub struct CheckpointWriter {
    requests: SyncSender<WriterRequest>,
    events: Arc<dyn EventSink>,
    /// The newest generation of the process.
    generation: Arc<AtomicU64>,
    pub buffers: BufferPool,
}

impl CheckpointWriter {
    pub fn start(events: Arc<dyn EventSink>) -> Self {
        // Only one request may wait, so that a slow disk does not fill the memory.
        let (requests, receiver) = sync_channel(1);
        let reports = Arc::clone(&events);
        let generation = Arc::<AtomicU64>::default();
        let newest = Arc::clone(&generation);
        std::thread::spawn(move || work(&receiver, &*reports, &newest));

        Self {
            requests,
            events,
            generation,
            buffers: BufferPool::default(),
        }
    }

    /// Ends the retries of earlier generations.
    pub fn begin(&self, generation: Generation) {
        self.generation.store(generation.0, Ordering::Relaxed);
    }

    /// Allocates memory for the first copy in the background, while training begins.
    pub fn preallocate(&self, n_bytes: usize) {
        let buffers = self.buffers.clone();
        std::thread::spawn(move || buffers.preallocate(n_bytes));
    }

    /// Hands over a state. If the disk is slower than the run, leaves this checkpoint out, or waits if it is
    /// required. Quiescing ends the wait, not the write.
    pub fn write(&mut self, job: CheckpointJob, membership: &Arc<Membership>) -> Result<(), Quiesced> {
        let generation = job.generation;
        let step = job.frozen.step;
        let policy = job.policy;

        match self.requests.try_send(WriterRequest::Write(Box::new(job))) {
            Ok(()) => {}
            Err(TrySendError::Full(_)) if policy == WritePolicy::BestEffort => {
                self.events
                    .send(generation, DeviceEvent::CheckpointLeftOut { step });
            }
            Err(TrySendError::Full(_)) if policy == WritePolicy::Fallback => {}
            Err(TrySendError::Full(request)) => {
                let requests = self.requests.clone();
                membership.run_detached(move || requests.send(request).expect(WORKS))?;
            }
            Err(TrySendError::Disconnected(_)) => panic!("{WORKS}"),
        }
        Ok(())
    }

    pub fn flush(&self, membership: &Arc<Membership>) -> Result<(), Quiesced> {
        let requests = self.requests.clone();
        let (done, written) = sync_channel(1);
        membership.run_detached(move || {
            requests.send(WriterRequest::Flush(done)).expect(WORKS);
            written.recv().expect(WORKS);
        })
    }
}

const WORKS: &str = "the writer's thread lives as long as the process";

fn work(requests: &Receiver<WriterRequest>, events: &dyn EventSink, newest: &AtomicU64) {
    let mut unwritten = None;
    let mut waiting = Vec::new();

    loop {
        let request = match unwritten {
            None => requests.recv().map_err(|_| RecvTimeoutError::Disconnected),
            Some(_) => requests.recv_timeout(RETRY_DELAY),
        };
        match request {
            Ok(WriterRequest::Write(job)) => {
                // Frees the memory of the checkpoint that this one replaces.
                drop(unwritten.take());
                unwritten = Some(attempts(*job, events, newest));
            }
            Ok(WriterRequest::Flush(done)) => waiting.push(done),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }

        if let Some(attempt) = &unwritten {
            match attempt() {
                AfterAttempt::Done => unwritten = None,
                AfterAttempt::Retry => {}
            }
        }

        if unwritten.is_none() {
            for done in waiting.drain(..) {
                // The caller may have stopped waiting.
                let _ = done.send(());
            }
        }
    }
}

enum AfterAttempt {
    /// The checkpoint is written, or given up.
    Done,
    Retry,
}

/// Brings the tensors into file order, once for all attempts. Each call of the result tries to write the checkpoint,
/// and reports how that went.
fn attempts(job: CheckpointJob, events: &dyn EventSink, newest: &AtomicU64) -> impl Fn() -> AfterAttempt {
    let step = job.frozen.step;
    let state = job.frozen.into_file_order();

    move || match try_to_write(&job.output, job.probe.as_deref(), &state, &job.metadata) {
        Ok(mut report) => {
            report.cost.stall = job.stall;
            report.is_fallback = job.policy == WritePolicy::Fallback;
            events.send(job.generation, DeviceEvent::Checkpointed(report));
            AfterAttempt::Done
        }
        Err(error) => {
            let reason = error.to_string();
            events.send(job.generation, DeviceEvent::CheckpointFailed { step, reason });
            match job.policy {
                WritePolicy::Required if job.generation.0 >= newest.load(Ordering::Relaxed) => {
                    AfterAttempt::Retry
                }
                WritePolicy::Required | WritePolicy::BestEffort | WritePolicy::Fallback => AfterAttempt::Done,
            }
        }
    }
}

fn try_to_write(
    output: &Path,
    probe: Option<&str>,
    state: &FileOrderedState,
    metadata: &CheckpointMetadata,
) -> Result<CheckpointReport, CheckpointError> {
    let path = output.join(CHECKPOINTS);
    if let Some(text) = probe
        && let Err(cause) = probe::require(output, text)
    {
        return Err(CheckpointError::Write { path, cause });
    }

    let write = || write(&path, &state.tensor_refs(), metadata);
    match write() {
        Err(CheckpointError::Write { cause, .. }) if is_disk_full(&cause) => {
            cache::give_up_room(output, &Cache::usual());
            let n_bytes = metadata.recipe.most_state_bytes();
            // More than enough, because loaders go on filling that cache.
            m2t_data::give_up_room(&Cache::usual(), output, n_bytes.saturating_mul(3));
            write()
        }
        outcome => outcome,
    }
}

#[cfg(test)]
mod tests;
