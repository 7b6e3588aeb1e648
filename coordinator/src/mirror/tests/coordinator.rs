//! A coordinator without threads: the history decides when its disk writer and its uploader work.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use m2t_common::protocol::machine::{FromMachine, RunOutcome};
use m2t_common::{Step, Timestamp};
use m2t_coordinator_core::{Core, CoreSettings, Effect, Input, StreamId};
use tokio::sync::mpsc;

use super::machine::Machine;
use super::store::{Connection, Trouble};
use crate::disk_writer::{DiskTask, DiskWriter};
use crate::driver::changes_ledger;
use crate::driver_handle::{DriverCommand, DriverHandle};
use crate::mirror::Mirror;
use crate::run_history::RunHistory;
use crate::{OpenedRun, checkpoints};

const STREAM: StreamId = StreamId(1);
/// Bound on the seconds that a run needs when no fault strikes it.
const N_CALM_SECONDS: usize = 80;

/// Dropping it is a crash.
pub(super) struct Coordinator {
    pub(super) machine: Machine,
    pub(super) connection: Arc<Connection>,
    pub(super) mirror: Option<Mirror>,
    /// Set once everything is written.
    pub(super) outcome: Option<RunOutcome>,
    core: Core,
    settings: CoreSettings,
    history: RunHistory,
    now: Timestamp,
    writer: DiskWriter,
    tasks: VecDeque<DiskTask>,
    reports: mpsc::Receiver<DriverCommand>,
    _queue: mpsc::Sender<DriverCommand>,
}

impl Coordinator {
    pub(super) fn new(opened: OpenedRun, connection: Arc<Connection>, machine: Machine) -> Self {
        let (queue, reports) = mpsc::channel(16);
        let feed = opened.mirror.as_ref().map(|mirror| Arc::clone(&mirror.feed));
        let mut coordinator = Self {
            machine,
            connection,
            mirror: opened.mirror,
            outcome: None,
            core: opened.core,
            settings: opened.settings,
            history: opened.history,
            now: Timestamp(0),
            writer: DiskWriter::new(
                opened.journal,
                opened.output,
                feed,
                DriverHandle(queue.downgrade()),
            ),
            tasks: VecDeque::new(),
            reports,
            _queue: queue,
        };
        coordinator.handle(Input::Started(opened.disk));
        coordinator
    }

    pub(super) fn slow_down_disk(&mut self) {
        self.writer.slow_write = Duration::ZERO;
    }

    pub(super) fn newest_checkpoint(&self) -> Option<Step> {
        self.core.status().checkpoint.map(|report| report.step)
    }

    pub(super) fn digest(&self) -> Option<String> {
        self.core.finished().map(|(_, digest)| digest.to_owned())
    }

    /// Lets a second pass, in which the machine does a step.
    pub(super) fn step(&mut self) {
        self.now = self.now.after(Duration::from_secs(1));
        self.machine.step();
        self.machine.sent.push_back(FromMachine::Heartbeat);
        self.hear();
        self.handle(Input::Tick);
    }

    pub(super) fn deliver(&mut self) {
        self.machine.deliver();
        self.hear();
    }

    /// Lets the disk writer take at most so many tasks.
    pub(super) fn write(&mut self, n_tasks: usize) {
        if self.outcome.is_some() {
            return;
        }
        let n_tasks = n_tasks.min(self.tasks.len());
        self.outcome = self.writer.work(self.tasks.drain(..n_tasks));
        while let Ok(DriverCommand::Input(input)) = self.reports.try_recv() {
            self.handle(input);
        }
    }

    pub(super) fn write_all(&mut self) {
        while !self.tasks.is_empty() && self.outcome.is_none() {
            self.write(usize::MAX);
        }
    }

    /// Returns `None` if the run does not end.
    pub(super) fn run_to_end(&mut self) -> Option<RunOutcome> {
        for _ in 0..N_CALM_SECONDS {
            if self.outcome.is_none() {
                self.step();
                self.write_all();
                self.deliver();
                self.write_all();
            }
        }
        self.outcome
    }

    /// Completes the mirror, as a coordinator does before it exits.
    pub(super) fn complete_mirror(&mut self) -> anyhow::Result<()> {
        let Some(mut mirror) = self.mirror.take() else {
            return Ok(());
        };
        mirror.feed.close();
        mirror.keep_up(&self.history)
    }

    pub(super) fn handle(&mut self, input: Input) {
        let mut effects = Vec::new();
        self.core.handle(self.now, input, &mut effects);
        if effects.iter().any(changes_ledger) {
            self.tasks
                .push_back(DiskTask::Ledger(Box::new(self.core.run_ledger())));
        }
        let mut verdicts = Vec::new();
        for effect in effects {
            match effect {
                Effect::Send { message, .. } => self.machine.receive(message),
                Effect::VerifyCheckpoint(report) => {
                    verdicts.push(checkpoints::verdict(report, &self.settings));
                }
                for_disk => self.tasks.push_back(DiskTask::Effect(for_disk)),
            }
        }
        for verdict in verdicts {
            self.handle(verdict);
        }
    }

    fn hear(&mut self) {
        while let Some(message) = self.machine.sent.pop_front() {
            let stream = STREAM;
            self.handle(Input::Message { stream, message });
        }
    }
}

impl Drop for Coordinator {
    fn drop(&mut self) {
        self.connection.set(Trouble::Crashed);
    }
}
