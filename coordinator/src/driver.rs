//! The driver owns the core: it passes inputs from a queue to the core and carries out its effects in order.
//!
//! It never waits for a disk: `disk_writer` writes journal and output folder on another thread.

use std::collections::BTreeMap;
use std::time::Duration;

use m2t_common::Recipe;
use m2t_common::machine_protocol::{RunOutcome, ToMachine};
use m2t_common::operator_command::{CommandReply, OperatorCommand};
use m2t_common::report::CheckpointReport;
use m2t_common::status::{PhaseName, Status};
use m2t_coordinator_core::{
    Core, DiskState, Effect, Input, JournalRecord, Notice, RequestId, Severity, StreamId,
};
use m2t_proto::WireError;
use m2t_system::Clock;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use crate::checkpoints::Checkpoints;
use crate::disk_writer::DiskWriter;
use crate::open::OpenedRun;
use crate::run_history::RunHistory;

pub(crate) enum DriverCommand {
    Attached {
        stream: StreamId,
        /// Queue of messages to the daemon. Dropping it ends the stream after the last message.
        outbox: Outbox,
    },
    /// A stream carried a message that could not be decoded.
    Broken {
        stream: StreamId,
        error: WireError,
    },
    Input(Input),
    Control {
        command: OperatorCommand,
        answer: oneshot::Sender<CommandReply>,
    },
    Status(oneshot::Sender<Status>),
    /// The run is over, and everything is written.
    Written,
}

/// Queue of messages to one daemon. An error ends its stream.
pub(crate) type Outbox = mpsc::Sender<Result<ToMachine, WireError>>;

/// Commands handled before the clock is read again, so that a flood of messages cannot delay timeouts.
const BATCH: usize = 256;
/// Time after which a wait for devices is logged, and between two such lines.
const LOGGED_WAIT: Duration = Duration::from_secs(10);

pub(crate) struct Driver {
    core: Core,
    recipe: Recipe,
    heartbeat_timeout: Duration,
    clock: Clock,
    /// When the driver last began to wait.
    awake: Instant,
    disk: DiskWriter,
    checkpoints: Checkpoints,
    history: RunHistory,
    outboxes: BTreeMap<StreamId, Outbox>,
    answers: BTreeMap<RequestId, oneshot::Sender<CommandReply>>,
    next_ticket: u64,
    status: watch::Sender<Status>,
    /// `None` until the run is over.
    outcome: Option<RunOutcome>,
    /// Since when the run gathers devices, or what was logged of it then.
    logged_wait: Option<(Instant, String)>,
    /// For results of threads that the driver starts. Weak, so that the queue closes with its other senders.
    own_queue: mpsc::WeakSender<DriverCommand>,
}

impl Driver {
    pub(crate) fn new(
        opened: OpenedRun,
        own_queue: mpsc::WeakSender<DriverCommand>,
    ) -> anyhow::Result<(Self, DiskState, watch::Receiver<Status>)> {
        let now = opened.core.status();
        m2t_program::log::set_context("run", &*now.experiment);
        m2t_program::log::set_context("generation", now.generation.0);
        m2t_program::log::set_context(
            "step",
            now.progress.as_ref().map_or(0, |progress| progress.step.0),
        );
        let (status, published) = watch::channel(now);
        let checkpoints = opened.checkpoints;
        let disk = DiskWriter::start(
            opened.journal,
            opened.output,
            checkpoints.clone(),
            own_queue.clone(),
        )?;
        let driver = Self {
            core: opened.core,
            heartbeat_timeout: opened.settings.heartbeat_timeout(),
            recipe: opened.settings.recipe,
            clock: Clock::start(),
            awake: Instant::now(),
            disk,
            checkpoints,
            history: opened.history,
            outboxes: BTreeMap::new(),
            answers: BTreeMap::new(),
            next_ticket: 0,
            status,
            outcome: None,
            logged_wait: None,
            own_queue,
        };
        Ok((driver, opened.disk, published))
    }

    pub(crate) async fn run(
        mut self,
        disk: DiskState,
        mut queue: mpsc::Receiver<DriverCommand>,
    ) -> anyhow::Result<RunOutcome> {
        let mut batch = Vec::with_capacity(BATCH);
        self.handle_input(Input::Started(disk));
        loop {
            let status = self.core.status();
            self.log_wait(&status);
            self.status.send_replace(status);
            let wait = self
                .core
                .next_deadline()
                .map(|deadline| self.clock.until(deadline));
            // Wakes up regularly, to notice when this process stood still.
            let wait = wait.unwrap_or(Duration::MAX).min(self.heartbeat_timeout / 4);
            self.awake = Instant::now();
            tokio::select! {
                biased;
                n = queue.recv_many(&mut batch, BATCH) => anyhow::ensure!(n > 0, "the gRPC service ended"),
                () = tokio::time::sleep(wait) => {}
            }
            self.forgive_standstill();
            for command in batch.drain(..).chain([DriverCommand::Input(Input::Tick)]) {
                if let Some(outcome) = self.handle_command(command) {
                    self.status.send_replace(self.core.status());
                    return Ok(outcome);
                }
            }
        }
    }

    /// Logs what the run waits for before it begins or continues, unless the wait is short.
    fn log_wait(&mut self, status: &Status) {
        if status.phase != PhaseName::Gathering {
            self.logged_wait = None;
            return;
        }
        let (since, logged) = self
            .logged_wait
            .get_or_insert_with(|| (Instant::now(), String::new()));
        if since.elapsed() > LOGGED_WAIT && *logged != status.reason {
            tracing::info!("the run waits: {}", status.reason);
            (*since, *logged) = (Instant::now(), status.reason.clone());
        }
    }

    /// Stops the core's clock for the time in which this process was suspended or starved of CPU time. Messages
    /// that were sent meanwhile are still arriving, so no machine may count as silent for it.
    fn forgive_standstill(&mut self) {
        let asleep = self.awake.elapsed();
        if asleep > self.heartbeat_timeout / 2 {
            tracing::warn!(
                "the coordinator stood still for {asleep:?}, which does not count against any machine"
            );
            self.core.stand_still(asleep + self.heartbeat_timeout / 3);
        }
    }

    /// Handles a command. Returns the run's outcome once nothing is left to do.
    fn handle_command(&mut self, command: DriverCommand) -> Option<RunOutcome> {
        match command {
            DriverCommand::Attached { stream, outbox } => {
                self.outboxes.insert(stream, outbox);
            }
            DriverCommand::Broken { stream, error } => {
                tracing::warn!("closing a daemon's stream: it sent an invalid message: {error}");
                if let Some(outbox) = self.outboxes.remove(&stream) {
                    // If the queue is full, dropping it ends the stream as well.
                    let _ = outbox.try_send(Err(error));
                }
                self.handle_input(Input::StreamEnded { stream });
            }
            DriverCommand::Input(input) => {
                match &input {
                    Input::StreamEnded { stream } => drop(self.outboxes.remove(stream)),
                    Input::Backlog(backlog) => self.history.set_backlog(backlog.as_ref()),
                    _ => {}
                }
                self.handle_input(input);
            }
            DriverCommand::Control {
                command: order,
                answer,
            } => {
                let ticket = RequestId(self.next_ticket);
                self.next_ticket += 1;
                self.answers.insert(ticket, answer);
                self.handle_input(Input::Command {
                    request: ticket,
                    command: order,
                });
            }
            DriverCommand::Status(answer) => {
                self.handle_input(Input::Tick);
                // The requester may be gone.
                let _ = answer.send(self.core.status());
            }
            DriverCommand::Written => return self.outcome,
        }
        None
    }

    fn handle_input(&mut self, input: Input) {
        let mut effects = Vec::new();
        self.core.handle(self.clock.now(), input, &mut effects);
        if effects.iter().any(changes_ledger) {
            self.disk.write_ledger(self.core.run_ledger());
        }
        for effect in effects {
            self.execute(effect);
        }
    }

    fn execute(&mut self, effect: Effect) {
        self.history.observe(&effect);
        update_log_context(&effect);
        match effect {
            Effect::Send { stream, message } => self.send(stream, message),
            Effect::Close { stream } => drop(self.outboxes.remove(&stream)),
            Effect::VerifyCheckpoint(report) => self.verify(report),
            Effect::Reply {
                request: ticket,
                reply: answer,
            } => {
                if let Some(waiting) = self.answers.remove(&ticket) {
                    // The operator may be gone.
                    let _ = waiting.send(answer);
                }
            }
            Effect::Notify { ref notice, .. } => {
                log(notice);
                self.disk.write(effect);
            }
            Effect::Persist(_)
            | Effect::WriteMetrics(_)
            | Effect::WriteSamples(_)
            | Effect::WriteEvaluation(_)
            | Effect::TruncateAfter { .. }
            | Effect::DeleteCheckpoint(_)
            | Effect::SetAsideCheckpoint(_) => self.disk.write(effect),
            Effect::Exit(outcome) => {
                self.outcome = Some(outcome);
                self.disk.finish(outcome);
            }
        }
    }

    /// Disconnects a daemon whose queue is full. It then reconnects and receives its whole assignment.
    fn send(&mut self, stream: StreamId, message: ToMachine) {
        let Some(outbox) = self.outboxes.get(&stream) else {
            return;
        };
        if outbox.try_send(Ok(message)).is_err() {
            self.outboxes.remove(&stream);
        }
    }

    /// Verifies a checkpoint on another thread, because every byte of it is read.
    fn verify(&self, report: CheckpointReport) {
        let (checkpoints, recipe, queue) = (
            self.checkpoints.clone(),
            self.recipe.clone(),
            self.own_queue.clone(),
        );
        tokio::task::spawn_blocking(move || {
            let input = match checkpoints.verify(&report, &recipe) {
                Ok(()) => Input::CheckpointVerified(report),
                Err(damage) => Input::CheckpointBroken {
                    name: report.name,
                    problem: damage.to_string(),
                },
            };
            if let Some(queue) = queue.upgrade() {
                // The receiver is gone if the run is over.
                let _ = queue.blocking_send(DriverCommand::Input(input));
            }
        });
    }
}

/// Updates the generation and the step that every log line carries.
fn update_log_context(effect: &Effect) {
    match effect {
        Effect::Persist(JournalRecord::Generation { generation, .. }) => {
            m2t_program::log::set_context("generation", generation.0);
        }
        Effect::WriteMetrics(step) => m2t_program::log::set_context("step", step.report.step.0),
        Effect::TruncateAfter { after } => m2t_program::log::set_context("step", after.0),
        _ => {}
    }
}

fn log(notice: &Notice) {
    let (kind, generation) = (notice.kind(), notice.generation().map(|generation| generation.0));
    match notice.severity() {
        Severity::Info => tracing::info!(kind, generation, "{notice}"),
        Severity::Warning => tracing::warn!(kind, generation, "{notice}"),
        Severity::Fatal => tracing::error!(kind, generation, "{notice}"),
    }
}

/// Whether the ledger file must be written again after this effect.
fn changes_ledger(effect: &Effect) -> bool {
    matches!(
        effect,
        Effect::Persist(
            JournalRecord::Committed { .. } | JournalRecord::Generation { .. } | JournalRecord::Replaced(_)
        )
    )
}
