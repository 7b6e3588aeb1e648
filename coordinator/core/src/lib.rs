//! The coordinator as a pure state machine: events go in, effects come out. It decides on membership,
//! placement, generations, committed steps and checkpoints. Sockets, clocks, files and logging are in the
//! shell, `m2t-coordinator`.
//!
//! It has three parts: `connections` admits daemons and notices their silence, `pacing` times the steps, and `run` has the [`Core`],
//! which decides. A core needs its recipe. For an automatic one, a [`Survey`] of the machines comes first.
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
//! standstill does not count against the machines. Only the deadline of a run follows the time of day: see
//! [`Input::ClockMoved`].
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
//!   A run also ends if it has collapsed, or holds its machines without a step for too long (see `unattended` and `idle`).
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

mod connections;
mod effect;
mod expected;
mod input;
mod notice;
mod output;
mod pacing;
mod rare;
mod reason;
mod regroup_timing;
mod run;
mod survey;
mod tally;

use std::path::PathBuf;
use std::time::Duration;

use m2t_common::recipe::timeouts::RunTimeouts;
use m2t_common::records::ledger::Deadline;
use m2t_common::{Recipe, Timestamp};

#[cfg(test)]
mod tests;

pub use effect::{CommittedStep, Effect};
pub use expected::ExpectedCluster;
pub use input::{Backlog, DiskState, FoundCheckpoint, Input, RequestId, StreamEnds, StreamId};
pub use m2t_common::records::journal::{DropReason, JournalRecord};
pub use notice::{Notice, Severity};
pub use rare::{Marks, Rare};
pub use reason::{
    DrainReason, EndCause, FailedLink, HaltCause, JoinRefusal, LinkCause, LossCause, RunFailure,
};
pub use regroup_timing::RegroupTiming;
pub use run::Core;
pub use run::resume::{ResumeError, check_extension, check_position, check_repetition, extend};
pub use survey::{Findings, Quorum, Survey, SurveySettings};

// Settings of the coordinator for one run. All its timeouts derive from the recipe's heartbeat timeout.

#[derive(Clone, Debug, PartialEq)]
pub struct CoreSettings {
    pub recipe: Recipe,
    /// Devices with which the run begins, `min_devices` to `world`.
    pub start_devices: u32,
    /// Whether a person has chosen `start_devices` or `min_devices`. The run then waits for them without a limit.
    pub is_minimum_given: bool,
    /// Machines that are expected. Once they have joined, their devices are enough to begin.
    pub n_machines: Option<u32>,
    /// Fewest devices with which a run that has begun goes on, 1 to `world`.
    pub min_devices: u32,
    /// How long a regroup waits for replacements before it continues with fewer devices.
    pub replace_wait: Duration,
    /// Of `--time` or `--until`.
    pub deadline: Option<Deadline>,
    /// When a scheduler may stop this coordinator.
    pub job_stop: Option<Timestamp>,
    /// The command that continues the run at a lower learning rate, up to the name of a checkpoint; `None` if there is none.
    pub continuation: Option<String>,
    /// The data folder, at the same path on every machine.
    pub data: PathBuf,
    pub output: PathBuf,
    /// Content of the probe file in the output folder. A machine that reads it there sees the same folder.
    pub probe: String,
    /// Version of this program. Daemons of any other version are refused.
    pub version: String,
}

impl CoreSettings {
    pub fn timeouts(&self) -> RunTimeouts {
        RunTimeouts::of(self.recipe.run.heartbeat_timeout)
    }

    /// Returns the silence after which a machine is lost. A machine whose stream ended has as
    /// long to reconnect.
    pub fn heartbeat_timeout(&self) -> Duration {
        self.timeouts().machine_loss()
    }

    /// Returns how long to wait for further devices once there are enough to begin, counted from the last
    /// change in their number. A machine that lost its stream reconnects within this time or not at all.
    pub fn grace(&self) -> Duration {
        self.timeouts().machine_loss()
    }

    /// Returns how long a restarted coordinator waits for the machines of its generation.
    pub fn recovery(&self) -> Duration {
        self.timeouts().recovery()
    }

    /// Returns how long trainers may take to start, or to finish a step and write its
    /// checkpoint during a drain.
    pub fn patience(&self) -> Duration {
        self.timeouts().startup_or_drain()
    }

    /// Returns the fewest devices that decide on the run's input: with fewer, the others may have better data.
    pub(crate) fn n_to_judge(&self) -> usize {
        self.start_devices.clamp(1, self.recipe.training.world) as usize
    }

    /// Returns the number of devices with which a generation forms at once: one for each rank.
    pub(crate) fn n_wanted(&self) -> usize {
        self.recipe.training.world as usize
    }
}
