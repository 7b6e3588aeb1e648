//! A run with a recipe: its generations, commits, checkpoints and rollbacks. Only this part writes the journal.

pub(crate) mod commands;
pub(crate) mod commits;
pub(crate) mod coordinator_restart;
pub(crate) mod deadline;
pub(crate) mod device_events;
pub(crate) mod durability;
pub(crate) mod generations;
pub(crate) mod group;
pub(crate) mod idle;
pub(crate) mod journal;
pub(crate) mod machine;
pub(crate) mod machines;
pub(crate) mod phase;
pub(crate) mod proposals;
pub(crate) mod resume;
pub(crate) mod status;
pub(crate) mod stop_requests;
pub(crate) mod storage;
pub(crate) mod survivors;
pub(crate) mod timeouts;
pub(crate) mod unattended;

use std::time::Duration;

use m2t_common::protocol::machine::{RunOutcome, ToMachine, run_id};
use m2t_common::protocol::status::PhaseName;
use m2t_common::records::ledger::RunLedger;
use m2t_common::{Step, Timestamp};

use crate::connections::Connections;
use crate::output::Output;
use crate::pacing::{Change, Pacing};
use crate::run::commits::evaluations::Evaluations;
use crate::run::commits::progress::Progress;
use crate::run::commits::samples::PendingSamples;
use crate::run::generations::placing::Placing;
use crate::run::generations::regroup::Regroup;
use crate::run::journal::Journal;
use crate::run::machines::dataset::UnsuitableData;
use crate::run::machines::links::Links;
use crate::run::machines::members::Members;
use crate::run::machines::roster::RollCall;
use crate::run::phase::Phase;
use crate::run::stop_requests::RequestedStop;
use crate::run::storage::checkpoints::Checkpoints;
use crate::run::storage::risk::Risk;
use crate::run::storage::rollback::RollbackStage;
use crate::run::unattended::Unattended;
use crate::{Backlog, CoreSettings, Effect, Input, JournalRecord, Marks, Notice, ResumeError, Survey};
use machines::Majority;

/// The state machine. The crate's documentation describes how to drive it.
///
/// Only records change the journal, and only `phase` assigns a phase. The handlers of steps and checkpoints borrow
/// only the parts that they may change. Everything else is decided with the whole `Core`.
#[derive(Debug)]
pub struct Core {
    pub(crate) settings: CoreSettings,
    pub(crate) run_id: String,
    pub(crate) connections: Connections,
    pub(crate) pacing: Pacing,
    pub(crate) journal: Journal,
    pub(crate) phase: Phase,
    pub(crate) members: Members,
    pub(crate) roll_call: Option<RollCall>,
    pub(crate) majority: Majority,
    pub(crate) unsuitable: Option<UnsuitableData>,
    pub(crate) progress: Progress,
    pub(crate) checkpoints: Checkpoints,
    pub(crate) regroup: Regroup,
    pub(crate) rollback: RollbackStage,
    pub(crate) placing: Placing,
    pub(crate) risk: Risk,
    pub(crate) links: Links,
    pub(crate) evaluations: Evaluations,
    pub(crate) samples: PendingSamples,
    /// What the disk did not take, and since when.
    pub(crate) backlog: Option<(Timestamp, Backlog)>,
    pub(crate) requested_stop: Option<RequestedStop>,
    pub(crate) unattended: Unattended,
    pub(crate) out: Output,
}

impl Core {
    /// Restores a core from the journal's `records`, oldest first. Without records it begins a new run.
    ///
    /// # Errors
    /// Fails if the journal belongs to a run with other mathematics. The error names the
    /// differing recipe keys.
    pub fn new(
        settings: CoreSettings,
        records: impl IntoIterator<Item = JournalRecord>,
    ) -> Result<Self, ResumeError> {
        let journal = Journal::replay(records);
        resume::check(&journal, &settings.recipe)?;
        resume::check_deadline(&journal, settings.deadline.as_ref())?;

        let mut core = Self {
            run_id: run_id(&settings.output, &settings.probe, &settings.recipe),
            connections: Connections::new(settings.version.clone(), settings.heartbeat_timeout()),
            pacing: Pacing::default(),
            journal,
            phase: Phase::gathering(Timestamp(0)),
            members: Members::default(),
            roll_call: None,
            majority: Majority::default(),
            unsuitable: None,
            progress: Progress::default(),
            checkpoints: Checkpoints::default(),
            regroup: Regroup::default(),
            rollback: RollbackStage::Idle,
            placing: Placing::default(),
            risk: Risk::new(settings.recipe.most_state_bytes()),
            links: Links::default(),
            evaluations: Evaluations::default(),
            samples: PendingSamples::new(&settings.recipe),
            backlog: None,
            requested_stop: None,
            unattended: Unattended::default(),
            out: Output::default(),
            settings,
        };
        core.restore_progress();
        Ok(core)
    }

    /// Takes over the streams of a complete survey. Returns the inputs that introduce its machines, which must follow
    /// [`Input::Started`].
    pub fn take_over(&mut self, survey: Survey) -> Vec<Input> {
        let (connections, hellos) = survey.hand_over();
        self.connections = connections;
        hellos
    }

    /// Returns the last step and the digest of the final state if the run is finished.
    pub fn finished(&self) -> Option<(Step, &str)> {
        let (step, digest) = self.journal.finished.as_ref()?;
        Some((*step, digest))
    }

    /// Returns what an audit needs: which generation did which steps, and which files were replaced.
    pub fn run_ledger(&self) -> RunLedger {
        RunLedger {
            mismatches: self.mismatches(usize::MAX),
            goodput: self.pacing.report(&self.view()).goodput,
            ..self.journal.run_ledger()
        }
    }

    /// Handles one input and appends the resulting effects in the order in which they must be carried out.
    pub fn handle(&mut self, now: Timestamp, input: Input, effects: &mut Vec<Effect>) {
        self.out.advance_to(now);
        if !self.journal.durability.has_generation() {
            self.postpone_deadline();
        }

        match input {
            Input::Started(disk) => self.reconcile_with_disk(disk),
            Input::Message { stream, message } => self.message(stream, message),
            Input::KeepsPlacement { stream } => self.connections.streams.keep_placements(stream),
            Input::StreamOpened { stream, ends } => self.connections.streams.open(stream, ends),
            Input::StreamEnded { stream } => self.stream_ended(stream),
            Input::CheckpointVerified(_)
            | Input::CheckpointBroken { .. }
            | Input::FolderUnreadable { .. }
            | Input::WeightsImported(_)
            | Input::Restored(_)
                if self.phase.outcome().is_some() => {}
            Input::CheckpointVerified(report) => {
                self.blame_devices(&report.name);
                self.checkpoint_handler().verified(report);
                // One from a spool may be ahead of all reports.
                self.progress.committed = self.progress.committed.max(self.journal.start_step());
            }
            Input::CheckpointMeasures { name, measures } => self.checkpoint_measures(&name, measures),
            Input::CheckpointDelivered { generation, report } => {
                self.checkpoint_delivered(generation, report);
            }
            Input::FolderUnreadable { name, problem } => {
                self.blame_devices(&name);
                self.checkpoint_handler().not_verified(&name, problem);
            }
            Input::CheckpointBroken { name, problem } => self.checkpoint_handler().broken(name, problem),
            Input::WeightsImported(imported) => self.weights_imported(imported),
            Input::Restored(result) => self.restored(result),
            Input::MeasuresRead(measures) => self.evaluations.measures = measures,
            Input::UndoneFound(steps) => self.checkpoints.undone_on_disk = Some(steps),
            Input::Stop => self.request_stop(RunOutcome::Stopped),
            Input::Interrupt => self.request_stop(RunOutcome::Interrupted),
            Input::Command { request, command } => self.handle_command(request, command),
            Input::Persisted { n_records } => self.records_durable(n_records),
            Input::Backlog(backlog) => self.backlog_changed(backlog),
            Input::ClockMoved { lag_ms } => {
                self.out.clock_lag = lag_ms;
                self.pacing.note(Change::ClockMoved);
            }
            Input::Tick => self.tick(),
        }

        self.settle();
        effects.append(&mut self.out.effects);
    }

    /// Stops the clock for `duration`: this process was suspended that long, while messages of machines waited.
    pub fn stand_still(&mut self, duration: Duration) {
        self.out.stand_still(duration);
    }

    pub fn marks(&self) -> &Marks {
        &self.out.marks
    }

    /// Makes every transition that the current state allows, whatever led to that state. For example, it
    /// forms a generation once enough devices are available, and ends a drain once every device has stopped.
    /// It runs after each input, so that no handler has to check these conditions.
    fn settle(&mut self) {
        self.pace(Pacing::account);
        self.settle_health();
        self.settle_halt();
        self.settle_roll_call();
        self.settle_links();
        self.settle_run();
        // A machine that the run released no longer answers probes.
        if self.settle_links() {
            self.settle_run();
        }
        self.settle_idle();
        self.settle_lost_folder();
        // A new generation may have gone back to a checkpoint.
        self.pace(Pacing::account);
    }

    fn settle_run(&mut self) {
        self.samples.settle(&self.progress, &mut self.out);
        let recorded = self.samples.recorded(&self.progress);
        if self.progress.announces(recorded) {
            let machines = self.members.machines();
            for stream in machines.filter_map(|machine| self.connections.contact(machine.name())?.stream) {
                let message = ToMachine::Recorded { upto: recorded };
                self.out.push(Effect::Send { stream, message });
            }
        }

        if self.phase.name() == PhaseName::Training {
            self.settle_data();
            self.settle_risk();
            self.settle_trials();
            self.settle_training();
        }

        // This includes a drain that has just begun: after a coordinator restart every device may
        // have stopped already.
        self.settle_drain();
        self.settle_writer();
        self.settle_left_out();
        self.settle_regroup();

        if self.settle_rollback() {
            return;
        }
        if self.regroup.stopping && self.phase.name() == PhaseName::Gathering && !self.save_kept_state() {
            return self.stopped();
        }

        self.settle_pause();
        self.settle_data_pause();
        if self.phase.name() == PhaseName::Gathering {
            self.settle_gathering();
        }
    }

    pub(crate) fn persist(&mut self, record: JournalRecord) {
        self.journal.persist(record, &mut self.out);
    }

    fn notify(&mut self, notice: Notice) {
        self.out.notify(notice);
    }
}
