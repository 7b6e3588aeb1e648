//! Writes journal and output folder on a thread of its own, because a disk can be slow, full or failing while the
//! machines need answers.
//!
//! What cannot be written waits in memory, and further attempts follow in growing intervals. Nothing is lost if
//! somebody frees space or mounts the disk again. The core learns which records are durable, and what waits.
//!
//! The journal and the files of the output folder do not wait for each other: a journal has room for many records
//! when the rest of its disk is full. Checkpoints are deleted at once, because that may be what makes room.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use m2t_common::protocol::machine::RunOutcome;
use m2t_common::protocol::operator_command::OperatorCommand;
use m2t_common::records::CoordinatorFile;
use m2t_common::records::ledger::RunLedger;
use m2t_common::{Backoff, Step};
use m2t_coordinator_core::{Backlog, Effect, Input, JournalRecord, RequestId};

use crate::Savepoint;
use crate::checkpoints::Checkpoints;
use crate::driver_handle::{DriverCommand, DriverHandle};
use crate::journal::Journal;
use crate::mirror::Feed;
use crate::output::{OutputFolder, logged_event};

/// Pauses between attempts to write.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

/// While the journal takes longer than this, digests wait: their writes would delay the record of a regroup.
const SLOW_WRITE: Duration = Duration::from_secs(1);

pub(crate) enum DiskTask {
    /// An effect that changes journal, output folder or checkpoints. [`Effect::Exit`] is the last task.
    Effect(Effect),
    Ledger(Box<RunLedger>),
    /// Pass this command on to the core, with what `undone/` holds after all earlier tasks.
    ResumeFrom(RequestId, Step),
    ReleaseSavepoint,
}

pub(crate) struct DiskWriter {
    journal: Box<dyn Journal>,
    output: OutputFolder,
    checkpoints: Checkpoints,
    mirror: Option<Arc<Feed>>,
    /// While it is open, the mirror gets nothing.
    pub(crate) savepoint: Savepoint,
    driver: DriverHandle,
    /// Records that are not durable yet.
    records: Vec<JournalRecord>,
    n_durable: u64,
    /// Step of the newest verified checkpoint, until its manifest has the head of the hash chain.
    unchained: Option<Step>,
    /// Whether the files may have restored steps of which the journal does not know yet. The mirror waits meanwhile.
    is_restoring: bool,
    is_slow: bool,
    /// [`SLOW_WRITE`], unless a simulation makes every write slow.
    pub(crate) slow_write: Duration,
    /// Set by the last task.
    outcome: Option<RunOutcome>,
    has_given_up: bool,
    failure: Option<Failure>,
}

/// A disk that did not take everything.
#[derive(Clone, Copy)]
struct Failure {
    next_attempt: Instant,
    backoff: Backoff,
}

impl Failure {
    fn pause_left(self) -> Duration {
        self.next_attempt.saturating_duration_since(Instant::now())
    }
}

impl DiskWriter {
    pub(crate) fn new(
        journal: Box<dyn Journal>,
        output: OutputFolder,
        mirror: Option<Arc<Feed>>,
        driver: DriverHandle,
    ) -> Self {
        Self {
            journal,
            checkpoints: Checkpoints::of(&output.folder),
            output,
            mirror,
            savepoint: Savepoint::default(),
            driver,
            records: Vec::new(),
            n_durable: 0,
            unchained: None,
            is_restoring: false,
            is_slow: false,
            slow_write: SLOW_WRITE,
            outcome: None,
            has_given_up: false,
            failure: None,
        }
    }

    /// Starts the thread. It reports to the driver which records are durable, what waits, and when it is done.
    pub(crate) fn start(self) -> std::io::Result<Sender<DiskTask>> {
        let (tasks, received) = channel();
        let driver = self.driver.clone();

        let work = move || {
            // This closes journal and folder, so that the next coordinator can open them.
            if let Some(outcome) = self.run(&received) {
                driver.report(DriverCommand::Written(outcome));
            }
        };
        std::thread::Builder::new().name("disk".to_owned()).spawn(work)?;
        Ok(tasks)
    }

    /// Works until the run is over and nothing waits. Returns `None` if the driver ends before that.
    fn run(mut self, tasks: &Receiver<DiskTask>) -> Option<RunOutcome> {
        loop {
            let next = match tasks.recv_timeout(self.failure.map_or(Duration::MAX, Failure::pause_left)) {
                Err(RecvTimeoutError::Disconnected) => return None,
                next => next.ok(),
            };
            if let Some(outcome) = self.work(next.into_iter().chain(tasks.try_iter())) {
                return Some(outcome);
            }
        }
    }

    /// Takes some tasks, and writes what waits. Returns the run's outcome once nothing is left to do.
    pub(crate) fn work(&mut self, tasks: impl Iterator<Item = DiskTask>) -> Option<RunOutcome> {
        for task in tasks {
            match task {
                DiskTask::Effect(effect) => self.accept(effect),
                DiskTask::ReleaseSavepoint => self.savepoint.release(),
                DiskTask::Ledger(ledger) => self.output.ledger = Some(*ledger),
                DiskTask::ResumeFrom(request, step) => {
                    let command = OperatorCommand::ResumeFrom(step);
                    self.driver
                        .report(Input::UndoneFound(self.output.restorable_steps(step)));
                    self.driver.report(Input::Command { request, command });
                }
            }
        }

        if self.failure.is_none_or(|failure| failure.pause_left().is_zero()) {
            self.write();
        }

        // The order of these arms matters: the two with wildcards apply only if no arm above them does.
        let announcement = match (self.outcome, self.failure) {
            (Some(RunOutcome::Finished), None) => Some(&CoordinatorFile::Finished),
            (Some(RunOutcome::Stopped | RunOutcome::Halted), None) => Some(&CoordinatorFile::Stopped),
            // Daemons wait for the next coordinator unless the folder says that the run has ended.
            (Some(RunOutcome::Interrupted), None) => None,
            // The folder may be another run's by now.
            _ if self.has_given_up => return self.outcome,
            // A run that failed does not wait for its last lines.
            (Some(RunOutcome::Failed | RunOutcome::Halted | RunOutcome::Refused), _) => None,
            _ => return None,
        };
        self.output.announce(announcement);
        self.outcome
    }

    fn accept(&mut self, effect: Effect) {
        match effect {
            Effect::Persist(record) => {
                match &record {
                    // An older checkpoint may be verified after a newer one.
                    JournalRecord::Checkpoint(report) => {
                        self.unchained = self.unchained.max(Some(report.step));
                    }
                    JournalRecord::Restored { checkpoints } => {
                        self.unchained = checkpoints.last().map(|report| report.step);
                        self.is_restoring = false;
                    }
                    JournalRecord::PausedBy { .. } => self.is_restoring = false,
                    _ => {}
                }
                self.records.push(record);
            }
            Effect::WriteMetrics(step) => self.output.add_step(&step),
            Effect::WriteSamples(line) => self.output.add_samples(&line),
            Effect::WriteEvaluation(line) => self.output.evaluations.add_json(&line),
            Effect::TruncateAfter { after } => {
                if let Some(mirror) = &self.mirror {
                    mirror.rewind();
                }
                self.output.truncate_after(after);
            }
            Effect::Notify { at, notice } => self.output.events.add_json(&logged_event(at, &notice)),
            Effect::DeleteCheckpoint(name) => self.checkpoints.folder.delete(&name).unwrap_or_else(|error| {
                tracing::warn!("could not delete checkpoint {name}: {error}; delete it by hand");
            }),
            Effect::SetAsideCheckpoint(name) => self.checkpoints.set_aside(&name),
            Effect::SetAsideLate { name, generation } => self.checkpoints.set_aside_late(&name, generation),
            Effect::UndoAfter { after } => {
                self.unchained = self.unchained.map(|step| step.min(after));
                if let Err(error) = self.output.keep_undone(after) {
                    tracing::warn!(
                        "the steps after {after} could not be kept, so they cannot be restored: {error:#}"
                    );
                    self.checkpoints.set_aside_after(after);
                }
            }
            Effect::Restore { after, checkpoints } => {
                self.is_restoring = true;
                if let Some(mirror) = &self.mirror {
                    mirror.rewind();
                }
                let restored = self.output.restore_undone(after, &checkpoints);
                if let Some(measures) = self.output.measure_history() {
                    self.driver.report(Input::MeasuresRead(measures));
                }
                self.driver
                    .report(Input::Restored(restored.map_err(|error| format!("{error:#}"))));
            }
            Effect::Exit(outcome) => self.outcome = Some(outcome),
            Effect::GiveUp(outcome) => {
                self.outcome = Some(outcome);
                self.has_given_up = true;
            }
            Effect::Send { .. }
            | Effect::Close { .. }
            | Effect::VerifyCheckpoint(_)
            | Effect::ImportWeights(_)
            | Effect::Reply { .. } => {}
        }
    }

    /// Tries to write everything, and reports what changed.
    fn write(&mut self) {
        let journal = self.write_records();
        let output = self.output.write().map_err(anyhow::Error::from);
        if let Err(error) = journal.and(output).and_then(|()| self.write_digests()) {
            // The disk may need their room.
            self.savepoint.release();
            if let Some(mirror) = &self.mirror {
                mirror.release_checkpoint();
            }
            let mut backoff = self.failure.map_or(BACKOFF, |last| last.backoff);
            let next_attempt = Instant::now() + backoff.next_pause();
            self.failure = Some(Failure {
                next_attempt,
                backoff,
            });

            let n_lines: u64 = self.output.files().map(|file| file.n_waiting()).sum();
            self.driver.report(Input::Backlog(Some(Backlog {
                n_waiting: n_lines + self.records.len() as u64,
                n_lost: self.output.files().map(|file| file.n_lost).sum(),
                reason: format!("{error:#}"),
                is_folder_gone: self.output.is_gone(),
            })));
            return;
        }

        if self.failure.take().is_some() {
            self.driver.report(Input::Backlog(None));
        }

        if let Some(mirror) = &self.mirror
            && !self.is_restoring
            && !self.savepoint.is_open()
        {
            mirror.settle(self.awaited());
        }
    }

    /// Returns the step of the newest checkpoint if the metrics end before it.
    fn awaited(&self) -> Option<Step> {
        let step = self.unchained?;
        let written = self.output.metrics.last_step().ok().flatten();
        (written.unwrap_or_default() < step).then_some(step)
    }

    fn write_records(&mut self) -> anyhow::Result<()> {
        if self.records.is_empty() {
            return Ok(());
        }

        let began = Instant::now();
        self.journal.append(&self.records)?;
        self.is_slow = began.elapsed() > self.slow_write;

        self.n_durable += self.records.len() as u64;
        self.records.clear();
        let n_records = self.n_durable;
        self.driver.report(Input::Persisted { n_records });
        Ok(())
    }

    /// Records what audits compare the written files with.
    fn write_digests(&mut self) -> anyhow::Result<()> {
        // A checkpoint can be verified before the metrics of its step arrive. The end of a run does not wait for them.
        if self.outcome.is_some() {
            self.write_heads(Step(u64::MAX))?;
        } else if let Some(step) = self.unchained
            && !self.is_slow
            && self.output.metrics.last_step()? >= Some(step)
        {
            self.write_heads(step)?;
        }

        if self.outcome == Some(RunOutcome::Finished) {
            let digest = self.output.seal()?;
            self.journal.append(&[JournalRecord::Sealed {
                digest: digest.clone(),
            }])?;
            tracing::info!("sealed the run's files as {digest}");
        }
        Ok(())
    }

    /// Copies the heads of the hash chain to the journal and to the manifests of the checkpoints up to `upto`.
    fn write_heads(&mut self, upto: Step) -> anyhow::Result<()> {
        self.output.files().try_for_each(|file| file.mend())?;

        let mut records = Vec::new();
        let mut manifests = Vec::new();
        for mut manifest in self.checkpoints.unchained() {
            let step = manifest.step;
            if step <= upto
                && let Some(head) = self.output.metrics.head_at(step)?
            {
                manifest.chain = Some(head.clone());
                manifests.push(manifest);
                records.push(JournalRecord::Chained { step, head });
            }
        }

        if !records.is_empty() {
            self.output.sync_steps()?;
            self.journal.append(&records)?;
        }

        for manifest in manifests {
            // The journal has the head, so no run waits for a checkpoint that another user owns.
            if let Err(error) = self.checkpoints.replace_manifest(&manifest) {
                tracing::warn!("{error}");
            }
        }

        self.unchained = None;
        Ok(())
    }
}
