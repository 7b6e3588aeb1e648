//! Writes journal and output folder on a thread of its own, because a disk can be slow, full or failing while the
//! machines need answers.
//!
//! What cannot be written waits in memory, and further attempts follow in growing intervals. Nothing is lost if
//! somebody frees space or mounts the disk again. The core learns which records are durable, and what waits.
//!
//! The journal and the files of the output folder do not wait for each other: a journal has room for many records
//! when the rest of its disk is full. Checkpoints are deleted at once, because that may be what makes room.

use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use anyhow::Context;
use m2t_common::Step;
use m2t_common::coordinator_file::CoordinatorFile;
use m2t_common::ledger::RunLedger;
use m2t_common::machine_protocol::RunOutcome;
use m2t_common::manifest::{CheckpointName, Manifest};
use m2t_coordinator_core::{Backlog, Effect, Input, JournalRecord};
use tokio::sync::mpsc;

use crate::checkpoints::Checkpoints;
use crate::driver::DriverCommand;
use crate::journal::Journal;
use crate::output::OutputFolder;
use crate::run_history::logged_event;

/// Pause after the first failed attempt. Each further one doubles it, up to the limit.
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(5);

/// While the journal takes longer than this, digests wait: their writes would delay the record of a regroup.
const SLOW_WRITE: Duration = Duration::from_secs(1);

/// Passes work to the thread.
pub(crate) struct DiskWriter(Sender<DiskTask>);

enum DiskTask {
    /// An effect that changes journal, output folder or checkpoints.
    Effect(Effect),
    Ledger(Box<RunLedger>),
    /// The last task.
    Finish(RunOutcome),
}

impl DiskWriter {
    /// Starts the thread. It reports to `driver` which records are durable, what waits, and when it is done.
    pub(crate) fn start(
        journal: Box<dyn Journal>,
        output: OutputFolder,
        checkpoints: Checkpoints,
        driver: mpsc::WeakSender<DriverCommand>,
    ) -> anyhow::Result<Self> {
        let (tasks, received) = channel();
        let writing = Writing {
            journal,
            output,
            checkpoints,
            driver,
            records: Vec::new(),
            n_durable: 0,
            unchained: None,
            is_slow: false,
            outcome: None,
            failure: None,
        };
        let work = move || {
            let driver = writing.driver.clone();
            // This closes journal and folder, so that the next coordinator can open them.
            writing.run(&received);
            report(&driver, DriverCommand::Written);
        };
        std::thread::Builder::new()
            .name("disk".to_owned())
            .spawn(work)
            .context("could not start a thread")?;
        Ok(Self(tasks))
    }

    pub(crate) fn write(&self, effect: Effect) {
        self.send(DiskTask::Effect(effect));
    }

    pub(crate) fn write_ledger(&self, ledger: RunLedger) {
        self.send(DiskTask::Ledger(Box::new(ledger)));
    }

    /// Writes everything that is left. The driver gets [`DriverCommand::Written`] at the end.
    pub(crate) fn finish(&self, outcome: RunOutcome) {
        self.send(DiskTask::Finish(outcome));
    }

    fn send(&self, task: DiskTask) {
        // After the last task, only the log tells that a failed disk has recovered.
        let _ = self.0.send(task);
    }
}

struct Writing {
    journal: Box<dyn Journal>,
    output: OutputFolder,
    checkpoints: Checkpoints,
    driver: mpsc::WeakSender<DriverCommand>,
    /// Records that are not durable yet.
    records: Vec<JournalRecord>,
    n_durable: u64,
    /// Step of the newest verified checkpoint, until its manifest has the head of the hash chain.
    unchained: Option<Step>,
    is_slow: bool,
    /// Set by the last task.
    outcome: Option<RunOutcome>,
    failure: Option<Failure>,
}

/// A disk that did not take everything.
struct Failure {
    next_attempt: Instant,
    pause: Duration,
}

impl Writing {
    fn run(mut self, tasks: &Receiver<DiskTask>) {
        loop {
            let next = match &self.failure {
                None => tasks.recv().map_err(|_| RecvTimeoutError::Disconnected),
                Some(failure) => {
                    let left = failure.next_attempt.saturating_duration_since(Instant::now());
                    tasks.recv_timeout(left)
                }
            };
            if matches!(next, Err(RecvTimeoutError::Disconnected)) {
                return;
            }
            for task in next.into_iter().chain(tasks.try_iter()) {
                self.accept(task);
            }
            let is_due = |failure: &Failure| failure.next_attempt <= Instant::now();
            if self.failure.as_ref().is_none_or(is_due) {
                self.write();
            }
            if self.is_done() {
                return;
            }
        }
    }

    fn accept(&mut self, task: DiskTask) {
        let effect = match task {
            DiskTask::Effect(effect) => effect,
            DiskTask::Ledger(ledger) => return self.output.set_ledger(*ledger),
            DiskTask::Finish(outcome) => return self.outcome = Some(outcome),
        };
        match effect {
            Effect::Persist(record) => {
                if let JournalRecord::Checkpoint(report) = &record {
                    self.unchained = Some(report.step);
                }
                self.records.push(record);
            }
            Effect::WriteMetrics(step) => self.output.add_step(&step),
            Effect::WriteSamples(line) => self.output.add_samples(&line),
            Effect::WriteEvaluation(line) => self.output.add_evaluation(&line),
            Effect::TruncateAfter { after } => self.output.truncate_after(after),
            Effect::Notify { at, notice } => self.output.add_event(&logged_event(at, &notice)),
            Effect::DeleteCheckpoint(name) => self.delete(&name),
            Effect::SetAsideCheckpoint(name) => self.set_aside(&name),
            Effect::Send { .. }
            | Effect::Close { .. }
            | Effect::VerifyCheckpoint(_)
            | Effect::Reply { .. }
            | Effect::Exit(_) => {}
        }
    }

    fn delete(&self, name: &CheckpointName) {
        if let Err(error) = self.checkpoints.delete(name) {
            tracing::warn!("could not delete checkpoint {name}: {error}; delete it by hand");
        }
    }

    fn set_aside(&self, name: &CheckpointName) {
        if let Err(error) = self.checkpoints.set_aside(name) {
            tracing::warn!("could not rename the damaged checkpoint {name}: {error}; rename it by hand");
        }
    }

    /// Tries to write everything, and reports what changed.
    fn write(&mut self) {
        let journal = self.write_records();
        let output = self.output.write().map_err(anyhow::Error::from);
        match journal.and(output).and_then(|()| self.write_digests()) {
            Ok(()) => {
                if self.failure.take().is_some() {
                    self.report(Input::Backlog(None));
                }
            }
            Err(error) => {
                let pause = self
                    .failure
                    .as_ref()
                    .map_or(FIRST_PAUSE, |failure| failure.pause * 2);
                let pause = pause.min(LONGEST_PAUSE);
                let next_attempt = Instant::now() + pause;
                self.failure = Some(Failure { next_attempt, pause });
                let (n_lines, n_lost) = self.output.n_waiting_and_lost();
                let backlog = Backlog {
                    n_waiting: n_lines + self.records.len() as u64,
                    n_lost,
                    reason: format!("{error:#}"),
                };
                self.report(Input::Backlog(Some(backlog)));
            }
        }
    }

    fn write_records(&mut self) -> anyhow::Result<()> {
        if !self.records.is_empty() {
            let began = Instant::now();
            self.journal.append(&self.records)?;
            self.is_slow = began.elapsed() > SLOW_WRITE;
            self.n_durable += self.records.len() as u64;
            self.records.clear();
            let n_records = self.n_durable;
            self.report(Input::Persisted { n_records });
        }
        Ok(())
    }

    /// Records what audits compare the written files with.
    fn write_digests(&mut self) -> anyhow::Result<()> {
        // A checkpoint can be verified before the metrics of its step arrive. The end of a run does not wait for them.
        if self.outcome.is_some() {
            self.write_heads(Step(u64::MAX))?;
        } else if let Some(step) = self.unchained
            && !self.is_slow
            && self.output.last_written()? >= Some(step)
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
        let (mut records, mut manifests) = (Vec::new(), Vec::new());
        for manifest in self.checkpoints.unchained() {
            let step = manifest.step;
            if step <= upto
                && let Some(head) = self.output.head_at(step)?
            {
                manifests.push(Manifest {
                    chain: Some(head.clone()),
                    ..manifest
                });
                records.push(JournalRecord::Chained { step, head });
            }
        }
        if !records.is_empty() {
            self.output.sync_steps()?;
            self.journal.append(&records)?;
        }
        for manifest in manifests {
            // The journal has the head, so no run waits for a checkpoint that another user owns.
            if let Err(error) = self
                .checkpoints
                .replace_manifest(&CheckpointName::new(manifest.step), &manifest)
            {
                tracing::warn!("{error}");
            }
        }
        self.unchained = None;
        Ok(())
    }

    /// Whether the run is over and nothing waits. A run that failed does not wait for its last lines.
    fn is_done(&self) -> bool {
        let Some(outcome) = self.outcome else {
            return false;
        };
        let is_continued = matches!(outcome, RunOutcome::Finished | RunOutcome::Stopped);
        if is_continued && self.failure.is_some() {
            return false;
        }
        self.output.announce(match outcome {
            RunOutcome::Finished => Some(&CoordinatorFile::Finished),
            RunOutcome::Stopped => Some(&CoordinatorFile::Stopped),
            RunOutcome::Failed | RunOutcome::Refused => None,
        });
        true
    }

    fn report(&self, input: Input) {
        report(&self.driver, DriverCommand::Input(input));
    }
}

fn report(driver: &mpsc::WeakSender<DriverCommand>, command: DriverCommand) {
    if let Some(driver) = driver.upgrade() {
        // The receiver is gone if the server has failed.
        let _ = driver.blocking_send(command);
    }
}
