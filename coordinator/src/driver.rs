//! The driver owns the core: it passes inputs from a queue to the core and carries out its effects in order.
//!
//! It never waits for a disk: `disk_writer` writes journal and output folder on another thread.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use m2t_common::protocol::machine::{FromMachine, RunOutcome, ToMachine};
use m2t_common::protocol::operator_command::{CommandReply, OperatorCommand};
use m2t_common::protocol::report::CheckpointReport;
use m2t_common::protocol::status::{PhaseName, Status};
use m2t_common::recipe::presets;
use m2t_common::records::ledger::InitialWeights;
use m2t_coordinator_core::{Core, CoreSettings, Effect, Input, JournalRecord, RequestId, Severity, StreamId};
use m2t_program::log::set_context;
use m2t_proto::WireError;
use m2t_system::Clock;
use tokio::runtime;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use crate::checkpoints;
use crate::disk_writer::{DiskTask, DiskWriter};
use crate::driver_handle::{DriverCommand, DriverHandle, Outbox};
use crate::init;
use crate::mirror::Feed;
use crate::open::OpenedRun;
use crate::probation::Probation;
use crate::run_history::RunHistory;

/// Commands handled before the clock is read again, so that a flood of messages cannot delay timeouts.
const BATCH: usize = 256;
/// Time after which a wait for devices is logged, and between two such lines.
const LOGGED_WAIT: Duration = Duration::from_secs(10);
/// Time between two looks at a wait whose reason has not changed.
const WAIT_POLL: Duration = Duration::from_millis(500);
/// Least time between two published statuses.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) struct Driver {
    core: Core,
    settings: CoreSettings,
    clock: Clock,
    disk: std::sync::mpsc::Sender<DiskTask>,
    history: RunHistory,
    /// `None` once the start is accepted.
    probation: Option<Probation>,
    outboxes: BTreeMap<StreamId, Outbox>,
    answers: BTreeMap<RequestId, oneshot::Sender<CommandReply>>,
    next_ticket: u64,
    publisher: Publisher,
    /// When to look at a wait for devices again, and what was logged of it.
    logged_wait: Option<(Instant, String)>,
    /// Whether the user may have to be told that the recipe is ImageNet's.
    assumes_imagenet: bool,
    /// For results of threads that the driver starts.
    handle: DriverHandle,
}

/// Publishes the status to those who watch the run.
///
/// Building a status takes a pass over all devices, and the driver wakes for nearly every message. It is therefore
/// built only while somebody watches, and at intervals. Whoever asks for the status gets a new one from the driver.
struct Publisher {
    /// One of its receivers belongs to the server, and watches nothing.
    status: watch::Sender<Status>,
    not_before: Instant,
}

impl Driver {
    /// Starts the threads of driver and disk writer. `handle` leads to `queue`, which closes when the driver ends.
    pub(crate) fn start(
        opened: OpenedRun,
        mirror: Option<Arc<Feed>>,
        handle: DriverHandle,
        queue: mpsc::Receiver<DriverCommand>,
        status: watch::Sender<Status>,
    ) -> std::io::Result<JoinHandle<anyhow::Result<RunOutcome>>> {
        let now = opened.core.status();
        set_context("run", now.experiment);
        set_context("generation", now.generation.0);
        set_context("step", now.progress.map_or(0, |progress| progress.step.0));

        // A mirror waits until the start is accepted. Unless the run gets another length, repairing the mirror matters more.
        if mirror.is_some() && !opened.is_extension && !opened.core.may_refuse_deadline() {
            opened.savepoint.release();
        }
        let mut disk = DiskWriter::new(opened.journal, opened.output, mirror, handle.clone());
        disk.savepoint = opened.savepoint;

        let mut driver = Self {
            core: opened.core,
            settings: opened.settings,
            clock: Clock::start(),
            probation: disk.savepoint.is_open().then(Probation::default),
            disk: disk.start()?,
            history: opened.history,
            outboxes: BTreeMap::new(),
            answers: BTreeMap::new(),
            next_ticket: 0,
            publisher: Publisher::new(status),
            logged_wait: None,
            assumes_imagenet: opened.assumes_imagenet,
            handle,
        };

        thread::Builder::new().name("driver".to_owned()).spawn(move || {
            let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(async move {
                driver.handle_input(Input::Started(opened.disk));
                for command in opened.handed_over {
                    driver.handle_command(command);
                }
                driver.run(queue).await
            })
        })
    }

    async fn run(mut self, mut queue: mpsc::Receiver<DriverCommand>) -> anyhow::Result<RunOutcome> {
        let mut batch = Vec::with_capacity(BATCH);
        loop {
            self.history.log_mirror_lag();
            self.log_wait();
            let unpublished = self.publish_if_due();

            let deadline = self.core.next_deadline().map(|due| self.clock.until(due));
            let wait = deadline.into_iter().chain(unpublished).min();
            // Wakes up regularly, to notice when this process stood still.
            let wait = (self.settings.heartbeat_timeout() / 4).min(wait.unwrap_or(Duration::MAX));

            let awake = Instant::now();
            tokio::select! {
                biased;
                n = queue.recv_many(&mut batch, BATCH) => anyhow::ensure!(n > 0, "the gRPC service ended"),
                () = tokio::time::sleep(wait) => {}
            }
            self.forgive_standstill(awake.elapsed());

            for command in batch.drain(..).chain([Input::Tick.into()]) {
                if let Some(outcome) = self.handle_command(command) {
                    self.publisher.publish(self.status());
                    return Ok(outcome);
                }
            }
        }
    }

    fn status(&self) -> Status {
        Status {
            mirror: self.history.mirror(),
            ..self.core.status()
        }
    }

    /// Returns how long the status has to wait, if somebody watches and it is too early for another one.
    fn publish_if_due(&mut self) -> Option<Duration> {
        let delay = self.publisher.delay()?;
        if !delay.is_zero() {
            return Some(delay);
        }
        self.publisher.publish(self.status());
        None
    }

    /// Logs what the run waits for before it begins or continues, unless the wait is short.
    fn log_wait(&mut self) {
        if self.core.phase() != PhaseName::Gathering {
            self.logged_wait = None;
            return;
        }

        let now = Instant::now();
        let (due, logged) = self.logged_wait.get_or_insert((now + LOGGED_WAIT, String::new()));
        if now < *due {
            return;
        }

        let reason = self.core.reason();
        if *logged == reason {
            *due = now + WAIT_POLL;
            return;
        }

        tracing::info!("the run waits: {reason}");
        *due = now + LOGGED_WAIT;
        *logged = reason;
    }

    /// Stops the core's clock for the time in which this process was suspended or starved of CPU time. Messages
    /// that were sent meanwhile are still arriving, so no machine may count as silent for it.
    fn forgive_standstill(&mut self, asleep: Duration) {
        if asleep > self.settings.heartbeat_timeout() / 2 {
            tracing::warn!(
                "the coordinator stood still for {asleep:?}, which does not count against any machine"
            );
            self.core
                .stand_still(asleep + self.settings.heartbeat_timeout() / 3);
        }
    }

    /// Handles a command. Returns the run's outcome once nothing is left to do.
    fn handle_command(&mut self, command: DriverCommand) -> Option<RunOutcome> {
        match command {
            DriverCommand::Attached { stream, outbox } => drop(self.outboxes.insert(stream, outbox)),
            DriverCommand::Broken { stream, error } => {
                close_broken(self.outboxes.remove(&stream), error);
                self.handle_input(Input::StreamEnded { stream });
            }
            DriverCommand::Input(input) => {
                match &input {
                    Input::StreamEnded { stream } => drop(self.outboxes.remove(stream)),
                    Input::Backlog(backlog) => self.history.set_backlog(backlog.as_ref()),
                    Input::Message {
                        message: FromMachine::Ready(data),
                        ..
                    } => self.warn_unless_imagenet(data.n_samples),
                    _ => {}
                }
                self.handle_input(input);
            }
            DriverCommand::Control(command, answer) => {
                let request = RequestId(self.next_ticket);
                self.next_ticket += 1;
                self.answers.insert(request, answer);
                match command {
                    OperatorCommand::ResumeFrom(step) => self.write(DiskTask::ResumeFrom(request, step)),
                    command => self.handle_input(Input::Command { request, command }),
                }
            }
            DriverCommand::Status(answer) => {
                self.handle_input(Input::Tick);
                let status = self.status();
                // A new watcher begins with this one.
                if self.publisher.delay().is_some() {
                    self.publisher.publish(status.clone());
                }
                // The requester may be gone.
                let _ = answer.send(status);
            }
            DriverCommand::Ask(look) => look(&self.core),
            DriverCommand::Written(outcome) => return Some(outcome),
        }
        None
    }

    fn warn_unless_imagenet(&mut self, n_samples: u64) {
        if self.assumes_imagenet && presets::is_far_from_imagenet(n_samples) {
            self.assumes_imagenet = false;
            tracing::warn!(
                "the data set has {n_samples} images, but the recipe is the published one for ImageNet's {}; \
                 for one that suits your images, start a new run with -f automatic in place of --world",
                presets::IMAGENET_IMAGES
            );
        }
    }

    fn handle_input(&mut self, input: Input) {
        let mut effects = Vec::new();
        self.core.handle(self.clock.now(), input, &mut effects);

        if effects.iter().any(changes_ledger) {
            self.write(DiskTask::Ledger(Box::new(self.core.run_ledger())));
        }
        for effect in effects {
            self.execute(effect);
        }
    }

    fn execute(&mut self, effect: Effect) {
        if let Some(probation) = &mut self.probation
            && probation.ends_with(&effect, &self.core)
        {
            self.probation = None;
            self.write(DiskTask::ReleaseSavepoint);
        }

        self.history.observe(&effect);
        log(&effect);
        match effect {
            Effect::Send { stream, message } => send(&mut self.outboxes, stream, message),
            Effect::Close { stream } => drop(self.outboxes.remove(&stream)),
            Effect::VerifyCheckpoint(report) => self.verify(report),
            Effect::ImportWeights(weights) => self.import(weights),
            Effect::Reply { request, reply } => {
                if let Some(waiting) = self.answers.remove(&request) {
                    // The operator may be gone.
                    let _ = waiting.send(reply);
                }
            }
            for_disk => self.write(DiskTask::Effect(for_disk)),
        }
    }

    fn write(&self, task: DiskTask) {
        // After the last task, only the log tells that a failed disk has recovered.
        let _ = self.disk.send(task);
    }

    /// Verifies a checkpoint on another thread, because every byte of it is read.
    fn verify(&self, report: CheckpointReport) {
        let settings = self.settings.clone();
        let driver = self.handle.clone();
        tokio::task::spawn_blocking(move || driver.report(checkpoints::verdict(report, &settings)));
    }

    /// Imports a run's initial weights on another thread, because they may have to be downloaded.
    fn import(&self, weights: InitialWeights) {
        let settings = self.settings.clone();
        let driver = self.handle.clone();
        tokio::task::spawn_blocking(move || {
            let imported = init::import_again(weights, &settings.recipe, &settings.output);
            driver.report(Input::WeightsImported(
                imported.map_err(|error| format!("{error:#}")),
            ));
        });
    }
}

impl Publisher {
    fn new(status: watch::Sender<Status>) -> Self {
        let not_before = Instant::now();
        Self { status, not_before }
    }

    /// Returns how long a change waits until it is published; `None` if nobody watches.
    fn delay(&self) -> Option<Duration> {
        let is_watched = self.status.receiver_count() > 1;
        is_watched.then(|| self.not_before.saturating_duration_since(Instant::now()))
    }

    fn publish(&mut self, status: Status) {
        self.status.send_replace(status);
        self.not_before = Instant::now() + PUBLISH_INTERVAL;
    }
}

/// Disconnects a daemon whose queue is full. It then reconnects and receives its whole assignment.
pub(crate) fn send(outboxes: &mut BTreeMap<StreamId, Outbox>, stream: StreamId, message: ToMachine) {
    let outbox = outboxes.get(&stream);
    if outbox.is_some_and(|outbox| outbox.try_send(Ok(message)).is_err()) {
        outboxes.remove(&stream);
    }
}

pub(crate) fn close_broken(outbox: Option<Outbox>, error: WireError) {
    tracing::warn!("closing a daemon's stream: it sent an invalid message: {error}");
    if let Some(outbox) = outbox {
        // If the queue is full, dropping it ends the stream as well.
        let _ = outbox.try_send(Err(error));
    }
}

/// Logs notices, and updates the generation and the step that every log line carries.
pub(crate) fn log(effect: &Effect) {
    match effect {
        Effect::Persist(JournalRecord::Generation { generation, .. }) => {
            set_context("generation", generation.0);
        }
        Effect::WriteMetrics(step) => set_context("step", step.report.step.0),
        Effect::TruncateAfter { after } => set_context("step", after.0),
        Effect::Notify { notice, .. } => {
            let kind = notice.kind();
            let generation = notice.generation().map(|generation| generation.0);
            match notice.severity() {
                Severity::Info => tracing::info!(kind, generation, "{notice}"),
                Severity::Warning => tracing::warn!(kind, generation, "{notice}"),
                Severity::Fatal => tracing::error!(kind, generation, "{notice}"),
            }
        }
        _ => {}
    }
}

/// Whether the ledger file must be written again after this effect.
pub(crate) fn changes_ledger(effect: &Effect) -> bool {
    let Effect::Persist(record) = effect else {
        return false;
    };
    match record {
        // A run that only has its initial weights has no ledger yet.
        JournalRecord::Checkpoint(report) => report.step.0 > 0,
        JournalRecord::Committed { .. }
        | JournalRecord::Generation { .. }
        | JournalRecord::Replaced(_)
        | JournalRecord::Ruled(_)
        | JournalRecord::WentBack { .. }
        | JournalRecord::Restored { .. } => true,
        _ => false,
    }
}
