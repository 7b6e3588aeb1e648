//! The records of the journal. Runs store them, so their JSON never changes.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::Ruling;
use crate::protocol::machine::{DatasetInfo, ObjectVersions, StateSource};
use crate::protocol::manifest::CheckpointName;
use crate::protocol::placement::Slowdowns;
use crate::protocol::report::{CheckpointReport, ReplacedFile};
use crate::protocol::status::{LostMachine, PauseCause};
use crate::protocol::verification::PassedCheck;
use crate::records::branch::Inheritance;
use crate::records::ledger::{Deadline, InitialWeights, MetricsGap};
use crate::{DeviceId, Generation, MachineName, Placement, Recipe, Step};

/// One line of the journal.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "record", rename_all = "snake_case")]
pub enum JournalRecord {
    Run {
        recipe: Box<Recipe>,
    },
    /// The run begins with these weights, and never with random ones.
    InitialWeights(InitialWeights),
    /// The run begins in the middle of another.
    Branched(Box<Inheritance>),
    /// Another run's checkpoint of step 0 was found after a generation had drawn random weights, but before any step counted.
    StartCopied,
    /// The coordinator rebuilt lost records, and copied these fields from the [`RunLedger`](crate::records::ledger::RunLedger).
    Rebuilt {
        random_init: Option<bool>,
        states: Vec<(CheckpointName, String)>,
    },
    /// The data set that binds every machine. A later record replaces it if no step was committed between them.
    Data(DatasetInfo),
    /// The versions that bind every machine which reads these objects.
    Versions(ObjectVersions),
    /// Vector instructions with which the current generation computes, if another one or none was known.
    InstructionSet {
        name: String,
    },
    /// Build of libtorch with which the current generation computes, if another one or none was known.
    Libtorch {
        build: String,
    },
    Generation {
        generation: Generation,
        placement: Placement,
        start_from: StateSource,
        /// If present, the rest of the schedule is stretched or compressed, so that it ends with this step.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        last_step: Option<Step>,
        /// As in [`Stretch`](crate::recipe::schedule::Stretch).
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        reopens: bool,
    },
    /// The newest generation writes its checkpoints to the spool of its first machine.
    Spooled,
    /// The newest generation is over and no device keeps its state. The next one starts from a checkpoint.
    Ended,
    Checkpoint(CheckpointReport),
    CheckpointDropped {
        name: CheckpointName,
        why: DropReason,
    },
    /// The machine could not write or deliver a checkpoint, so another one is to write them.
    WriterFailed {
        machine: MachineName,
    },
    /// The current generation did all steps up to this one, and they count.
    Committed {
        /// Step of the state after the last of them.
        upto: Step,
    },
    /// Written once for each file that cannot be decoded.
    Replaced(ReplacedFile),
    /// The step changed nothing, because it was not finite.
    Skipped {
        step: Step,
    },
    /// The reports of these steps are lost, so metrics and log go on without them.
    Unlogged(MetricsGap),
    Roster(RosterChange),
    SetAside {
        machine: MachineName,
        reason: String,
    },
    Readmitted {
        machine: MachineName,
    },
    /// All devices had the same state.
    #[serde(rename = "vouched")]
    StatesAgreed {
        step: Step,
    },
    /// The states of some devices differed from that of the majority.
    #[serde(rename = "differ")]
    StatesDiffered {
        step: Step,
        /// No generation starts from the states of these devices until all devices agree again.
        devices: BTreeSet<DeviceId>,
    },
    /// The states differed without a majority, so the run is paused.
    NoMajority {
        step: Step,
    },
    /// The devices of the newest generation computed this step twice, and committed it.
    Verified {
        step: Step,
        check: PassedCheck,
    },
    /// Devices differed in their arithmetic, inputs or results.
    Ruled(Box<Ruling>),
    /// The steps after `to` are undone, and no earlier one is in doubt any more.
    WentBack {
        to: Step,
        /// The last step that any device can have committed. Present only if checkpoints do not name their generation.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        reached: Option<Step>,
    },
    /// These undone checkpoints count again, and so do the steps up to the last of them.
    Restored {
        checkpoints: Vec<CheckpointReport>,
    },
    /// An operator took back a device that had computed wrongly.
    Acquitted {
        device: DeviceId,
    },
    /// The device keeps a step that the run has computed again without it, perhaps with another result.
    Outdated {
        device: DeviceId,
    },
    /// All members of the newest generation have its first state. Written only if one may have kept a wrong one.
    Renewed,
    /// A finished run trains on from this step, with the longer schedule of this recipe.
    Extended {
        from: Step,
        recipe: Box<Recipe>,
        /// Whether a deadline decides the length. The schedule then rests at its end until the speed is measured.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_timed: bool,
    },
    /// Replaces the deadline.
    Deadline {
        deadline: Option<Deadline>,
    },
    /// An operator has removed the deadline.
    DeadlineRemoved,
    /// From now on, generations may cut the batch into other slices than its ranks.
    Elastic,
    /// The speeds by which generations are placed.
    Speeds {
        slowdowns: Slowdowns,
    },
    Paused,
    /// The run pauses itself.
    PausedBy {
        cause: PauseCause,
    },
    Resumed,
    /// An operator chose the step from which the run continues.
    ResumedFrom {
        step: Step,
    },
    Finished {
        step: Step,
        state_digest: String,
    },
    /// Head of the hash chain over the metrics up to a checkpoint. The shell writes it, for audits.
    Chained {
        step: Step,
        head: String,
    },
    /// Digest of the finished run's seal. The shell writes it, for audits.
    Sealed {
        digest: String,
    },
}

/// A change of the machines that the run counts on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "change", rename_all = "snake_case")]
pub enum RosterChange {
    Attached {
        machine: MachineName,
        n_devices: u32,
    },
    Lost(LostMachine),
    /// Nobody will miss this machine: an operator drained or dismissed it, or it was refused before it had trained.
    Removed {
        machine: MachineName,
    },
    /// The run has sent its machines away, and may continue on others. Only those that failed are still missed.
    Released,
}

impl JournalRecord {
    /// Parses a stored record. A retired one may stand for several of today's.
    pub fn parse(json: &[u8]) -> serde_json::Result<Vec<Self>> {
        match serde_json::from_slice(json) {
            Ok(record) => Ok(vec![record]),
            Err(error) => {
                let upgraded = crate::upgrade::records::journal_records(json).ok_or(error)?;
                upgraded.into_iter().map(serde_json::from_value).collect()
            }
        }
    }

    /// Returns the records after which a run that finished at `step` repeats its last steps, because their checkpoint is
    /// lost.
    pub fn reopening(step: Step) -> [Self; 2] {
        let dropped = Self::CheckpointDropped {
            name: CheckpointName::new(step),
            why: DropReason::Damaged,
        };
        [dropped, Self::Ended]
    }
}

/// Why no generation can start from a checkpoint any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DropReason {
    Superseded,
    /// Its files do not match its manifest.
    Damaged,
    Missing,
    /// It was written after the last step at which all devices had the same state.
    Suspect,
}
