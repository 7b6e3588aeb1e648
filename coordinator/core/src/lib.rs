//! The coordinator as a pure state machine: events go in, effects come out. It decides on membership,
//! placement, generations, committed steps and checkpoints. Sockets, clocks, files and logging are in the
//! shell, `m2t-coordinator`.
//!
//! A core needs its recipe. For an automatic one, a [`Survey`] of the machines comes first.
//!
//! # How to drive it
//! 1. Call [`Core::new`] with the [`CoreSettings`] and every [`JournalRecord`] of the journal, oldest
//!    first. It applies the records with the code that wrote them, so a restarted core knows everything
//!    that was persisted.
//! 2. Pass one [`Input::Started`] with the contents of the output folder.
//! 3. Call [`Core::handle`] for every event. It never fails and never waits: a refusal is an effect, too.
//! 4. After each call, carry out the new [`Effect`]s *in order*. Records and files may be written in the
//!    background. Pass [`Input::Persisted`] when more records are durable, because some effects wait for that.
//! 5. Pass an [`Input::Tick`] once [`Core::next_deadline`] has passed. Early and repeated ticks
//!    have no effect.
//! 6. Call [`Core::status`] at any time.
//!
//! Time is an input and never runs backwards: if `now` is older than the newest time seen, the
//! newest one counts. Call [`Core::stand_still`] after the process was suspended, so that the time of its own
//! standstill does not count against the machines.
//!
//! # Phases
//! ```text
//!              enough devices on standby         every device ready
//! Gathering ─────────────────────────► Forming ─────────────────────► Training ─► Draining ─► Gathering,
//!     ▲                                   ▲ │                          │  ▲                   Regrouping,
//!     │ no survivor has       survivors   │ │ generation ended         │  │ all back          Stopped,
//!     │ a usable state        placed      │ ▼                          │  │                   Finished
//!     └──────────────────────────────── Regrouping ◄───────────────────┘  Recovering (after a restart)
//! ```
//! - **Draining:** all devices stop after the same step. They write a checkpoint if the run stops or
//!   pauses, if too many files are damaged, or if too few devices remain. Otherwise they keep the state in
//!   memory, because a machine leaves or is set aside, because the batch is split again, or because a deadline
//!   calls for another length. The run's last step ends with a drain, too.
//! - **Paused** replaces Gathering for as long as the run is to be paused.
//! - **Failed:** every machine is set aside, because its trainers keep failing by themselves; or more files are
//!   damaged than the recipe allows; or every state is lost from which the run reaches its result (see `first_state`).
//!   Other trouble with the network or the storage never ends a run.
//!
//! A generation ends when one of its trainers fails, a collective fails, one of its machines is lost, or no
//! step is committed in time. The survivors report their steps, and the next generation starts from the
//! newest state among them (see `regroup`). It starts from the newest checkpoint only if no survivor has a
//! state. `Phase::Generation` owns the group, so nothing of it outlives the regroup.
//!
//! # Level-triggered
//! Every answer to a machine carries its whole current assignment, and a heartbeat is answered by nothing
//! else. A lost or repeated message therefore needs no special case. Progress reports of other
//! generations are dropped.
//!
//! # Cost
//! A report, a heartbeat, a tick and [`Core::next_deadline`] take no pass over all machines or devices while a
//! group trains. `members` and `group` keep indexes for that. Passes happen once per step, or per phase.

mod addresses;
mod arithmetic;
mod assignments;
mod balance;
mod checkpoints;
mod commands;
mod connect_failures;
mod coordinator_restart;
mod dataset;
mod deadlines;
mod desync;
mod device_events;
mod drain;
mod durability;
mod effect;
mod evaluations;
mod exchanges;
mod first_state;
mod forecast;
mod gather;
mod goodput;
mod group;
mod handshake;
mod input;
mod journal;
mod lag;
mod links;
mod loading;
mod machine;
mod majority;
mod members;
mod membership;
mod notice;
mod output;
mod pace;
mod phase;
mod progress;
mod reason;
mod regroup;
mod regroup_timing;
mod resume;
mod risk;
mod rollback;
mod roster;
mod samples;
mod settings;
mod speeds;
mod spools;
mod standby;
mod status;
mod steps;
mod stop_requests;
mod survey;
mod survivors;
mod tally;
#[cfg(test)]
mod tests;
mod time_budget;
mod traffic;
mod unequal_gpus;
mod verification;
mod versions;
mod writers;

use std::time::Duration;

use m2t_common::protocol::machine::{RunOutcome, ToMachine, run_id};
use m2t_common::protocol::status::PhaseName;
use m2t_common::records::ledger::RunLedger;
use m2t_common::{Step, Timestamp};

pub use effect::{CommittedStep, Effect};
pub use input::{Backlog, DiskState, FoundCheckpoint, Input, RequestId, StreamEnds, StreamId};
pub use m2t_common::records::journal::{DropReason, JournalRecord};
pub use notice::{Notice, Severity};
pub use reason::{DrainReason, EndCause, FailedLink, JoinRefusal, LinkCause, LossCause, RunFailure};
pub use regroup_timing::RegroupTiming;
pub use resume::{ResumeError, check_extension, extend};
pub use settings::CoreSettings;
pub use survey::{Findings, Quorum, Survey, SurveySettings};

use addresses::Addresses;
use assignments::SentPlacements;
use balance::Balance;
use checkpoints::Checkpoints;
use dataset::UnsuitableData;
use evaluations::Evaluations;
use goodput::GoodputCounter;
use journal::Journal;
use links::Links;
use majority::Majority;
use members::Members;
use output::Output;
use phase::Phase;
use progress::Progress;
use regroup::Regroup;
use risk::Risk;
use rollback::RollbackStage;
use roster::RollCall;
use samples::PendingSamples;
use stop_requests::RequestedStop;
use time_budget::TimeBudget;

/// The state machine. The crate's documentation describes how to drive it.
///
/// Only records change the journal, and only `phase` assigns a phase. The handlers of steps and checkpoints borrow
/// only the parts that they may change. Everything else is decided with the whole `Core`.
#[derive(Debug)]
pub struct Core {
    settings: CoreSettings,
    run_id: String,
    journal: Journal,
    phase: Phase,
    members: Members,
    roll_call: Option<RollCall>,
    majority: Majority,
    unsuitable: Option<UnsuitableData>,
    sent: SentPlacements,
    progress: Progress,
    checkpoints: Checkpoints,
    regroup: Regroup,
    rollback: RollbackStage,
    balance: Balance,
    risk: Risk,
    budget: TimeBudget,
    goodput: GoodputCounter,
    links: Links,
    addresses: Addresses,
    evaluations: Evaluations,
    samples: PendingSamples,
    /// What the disk did not take, and since when.
    backlog: Option<(Timestamp, Backlog)>,
    requested_stop: Option<RequestedStop>,
    out: Output,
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
            journal,
            phase: Phase::gathering(Timestamp(0)),
            members: Members::default(),
            roll_call: None,
            majority: Majority::default(),
            unsuitable: None,
            sent: SentPlacements::default(),
            progress: Progress::default(),
            checkpoints: Checkpoints::default(),
            regroup: Regroup::default(),
            rollback: RollbackStage::Idle,
            balance: Balance::default(),
            risk: Risk::new(settings.recipe.most_state_bytes()),
            budget: TimeBudget::default(),
            goodput: GoodputCounter::default(),
            links: Links::default(),
            addresses: Addresses::default(),
            evaluations: Evaluations::default(),
            samples: PendingSamples::new(&settings.recipe),
            backlog: None,
            requested_stop: None,
            out: Output::default(),
            settings,
        };
        core.restore_progress();
        Ok(core)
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
            goodput: self.goodput(),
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
            Input::KeepsPlacement { stream } => self.sent.follow(stream),
            Input::StreamOpened { stream, ends } => self.addresses.add(stream, ends),
            Input::StreamEnded { stream } => {
                self.addresses.remove(stream);
                self.stream_ended(stream);
            }
            Input::CheckpointVerified(_)
            | Input::CheckpointBroken { .. }
            | Input::FolderUnreadable { .. }
            | Input::WeightsImported(_)
            | Input::Restored(_)
                if self.phase.outcome().is_some() => {}
            Input::CheckpointVerified(report) => {
                self.blame_devices(&report.name);
                self.checkpoint_handler().verified(report);
            }
            Input::FolderUnreadable { name, problem } => {
                self.blame_devices(&name);
                self.checkpoint_handler().not_verified(&name, problem);
            }
            Input::CheckpointBroken { name, problem } => self.checkpoint_handler().broken(name, problem),
            Input::WeightsImported(imported) => self.weights_imported(imported),
            Input::Restored(result) => self.restored(result),
            Input::UndoneFound(steps) => self.checkpoints.undone_on_disk = Some(steps),
            Input::Stop => self.request_stop(RunOutcome::Stopped),
            Input::Interrupt => self.request_stop(RunOutcome::Interrupted),
            Input::Command { request, command } => self.handle_command(request, command),
            Input::Persisted { n_records } => self.records_durable(n_records),
            Input::Backlog(backlog) => self.backlog_changed(backlog),
            Input::Tick => self.tick(),
        }

        self.settle();
        effects.append(&mut self.out.effects);
    }

    /// Stops the clock for `duration`: this process was suspended that long, while messages of machines waited.
    pub fn stand_still(&mut self, duration: Duration) {
        self.out.stand_still(duration);
    }

    /// Makes every transition that the current state allows, whatever led to that state. For example, it
    /// forms a generation once enough devices are available, and ends a drain once every device has stopped.
    /// It runs after each input, so that no handler has to check these conditions.
    fn settle(&mut self) {
        self.settle_goodput();
        self.settle_roll_call();
        self.settle_links();
        self.settle_run();
        // A machine that the run released no longer answers probes.
        if self.settle_links() {
            self.settle_run();
        }
        self.settle_lost_folder();
        // A new generation may have gone back to a checkpoint.
        self.settle_goodput();
    }

    fn settle_run(&mut self) {
        self.samples.settle(&self.progress, &mut self.out);
        let recorded = self.samples.recorded(&self.progress);
        if self.progress.announces(recorded) {
            for stream in self.members.streams() {
                let message = ToMachine::Recorded { upto: recorded };
                self.out.push(Effect::Send { stream, message });
            }
        }

        if self.phase.name() == PhaseName::Training {
            self.settle_data();
            self.settle_risk();
            self.settle_speeds();
            self.settle_time_budget();
            self.settle_training();
        }

        // This includes a drain that has just begun: after a coordinator restart every device may
        // have stopped already.
        self.settle_drain();
        self.settle_writer();
        self.settle_regroup();

        if self.settle_rollback() {
            return;
        }
        if self.regroup.stopping && self.phase.name() == PhaseName::Gathering && !self.save_kept_state() {
            return self.stopped();
        }

        self.settle_pause();
        if self.phase.name() == PhaseName::Gathering {
            self.settle_gathering();
        }
    }

    fn persist(&mut self, record: JournalRecord) {
        self.journal.persist(record, &mut self.out);
    }

    fn notify(&mut self, notice: Notice) {
        self.out.notify(notice);
    }
}
