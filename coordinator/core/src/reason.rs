//! Reasons for refusals, endings and waits: enums for the code, sentences for people.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use m2t_common::protocol::machine::{Hello, Peer, RunOutcome, StateSource};
use m2t_common::protocol::sockets::ConnectionFailure;
use m2t_common::protocol::status::PauseCause;
use m2t_common::{DeviceId, Generation, MachineName, Step, some_of, span};

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JoinRefusal {
    #[error(
        "this worker is version {theirs} and the coordinator is version {ours}; install the same version on every machine"
    )]
    VersionMismatch { theirs: String, ours: String },
    #[error(
        "it computes with {theirs} and the run with {ours}, so results would differ in their last bits; use equal machines, or \
         start m2t-coordinator with --set run.mixed_arithmetic=allow"
    )]
    MixedArithmetic { theirs: String, ours: String },
    #[error(
        "its trial step gives other bits than the run's machines; use the same build and kind of processor and test its hardware, \
         or start m2t-coordinator with --set run.mixed_arithmetic=allow"
    )]
    TrialDiffers,
    #[error("a machine called {name} is already attached; give this one another name with --name")]
    NameTaken { name: MachineName },
    #[error("this stream belongs to machine {name}; open one stream for each machine")]
    StreamTaken { name: MachineName },
    #[error("machine {name} offers no device; start its worker with --devices")]
    NoDevices { name: MachineName },
    #[error("machine {name} offers the same device twice; name each device once in --devices")]
    DuplicateDevices { name: MachineName },
    /// Applies if the journal was lost: the checkpoints only name the number of images.
    #[error(
        "its data set has {theirs} images and the run's checkpoints were made with {ours}; give the same data with --data on every machine"
    )]
    DatasetSizeMismatch { theirs: u64, ours: u64 },
    #[error(
        "its data set ({theirs} images) differs from that of the run ({ours} images): {difference}; give the same data with --data on every machine"
    )]
    DatasetMismatch {
        theirs: u64,
        ours: u64,
        /// Reported by the machine.
        difference: String,
    },
    /// The data set does not suit the recipe.
    #[error("{problem}")]
    Unsuitable { problem: String },
    #[error(
        "it would train on its CPU, and other machines on GPUs; run m2t doctor there, or leave the machine out"
    )]
    NoGpus,
    #[error(
        "a MIG instance cannot train together with other devices, because NCCL does not support that; use whole GPUs"
    )]
    MigInGroup,
}

impl JoinRefusal {
    /// Refuses a daemon that cannot take part in any run of a coordinator of this `version`.
    pub(crate) fn check(hello: &Hello, version: &str) -> Result<(), Self> {
        if hello.version != version {
            return Err(Self::VersionMismatch {
                theirs: hello.version.clone(),
                ours: version.to_owned(),
            });
        }

        let name = hello.machine.clone();
        if hello.devices.is_empty() {
            return Err(Self::NoDevices { name });
        }
        let indices: BTreeSet<_> = hello.devices.iter().map(|device| device.index).collect();
        if indices.len() < hello.devices.len() {
            return Err(Self::DuplicateDevices { name });
        }
        Ok(())
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EndCause {
    #[error(
        "device {device} ran out of memory on {n_images} images, so the next slices are no larger than a rank"
    )]
    OutOfMemory { device: DeviceId, n_images: u32 },
    #[error("the trainer of device {device} failed: {reason}")]
    TrainerFailed { device: DeviceId, reason: String },
    /// A trainer refused its input before the first step. The notice that follows has the reason.
    #[error("the trainer of device {device} cannot use its input")]
    InputRefused { device: DeviceId },
    /// A collective failed, because a peer or the network between them is gone.
    #[error("a connection between its devices broke, as device {device} reports: {reason}")]
    CollectiveFailed {
        /// The first device that reported it.
        device: DeviceId,
        reason: String,
    },
    /// These machines are the ones that did not answer after a collective had failed.
    #[error("the connection to {} was lost", list_machines(.machines))]
    Unreachable { machines: BTreeSet<MachineName> },
    /// The machine attached without the trainers of the generation.
    #[error("machine {machine} was restarted")]
    MachineRestarted { machine: MachineName },
    /// Some members did not report after a restart of the coordinator.
    #[error("these devices did not reconnect within {} s: {}", .after.as_secs(), list(.devices))]
    NotReconnected { devices: Vec<DeviceId>, after: Duration },
    #[error("machine {machine} was lost: {by}")]
    MachineLost { machine: MachineName, by: LossCause },
    /// A machine left before the first step, or was refused.
    #[error("machine {machine} is leaving")]
    MachineLeaves { machine: MachineName },
    #[error("these devices were not ready within {} s: {}", .after.as_secs(), list(.devices))]
    NotReady { devices: Vec<DeviceId>, after: Duration },
    #[error("these devices did not stop within {} s: {}", .after.as_secs(), list(.devices))]
    NotDrained { devices: Vec<DeviceId>, after: Duration },
    #[error(
        "step {step} was not committed within {} s: a trainer, its network or its disk hangs",
        .after.as_secs()
    )]
    Stalled { step: Step, after: Duration },
    #[error("at step {step} the state of {} differed from that of the other devices", list(.devices))]
    ReplicaDiffers { devices: Vec<DeviceId>, step: Step },
    #[error("at step {step} the states of these devices differed without a majority: {}", list(.devices))]
    NoMajority { devices: Vec<DeviceId>, step: Step },
    #[error("its devices differed at step {step}")]
    Mismatch { step: Step },
    #[error("machine {machine} cannot write checkpoints, so another one takes over")]
    CannotWrite { machine: MachineName },
    #[error("a machine has delivered the checkpoint of step {step}, which is ahead of it")]
    Overtaken { step: Step },
    /// An operator paused the run before its first step.
    #[error("the run was paused")]
    Paused,
    #[error("it drained at step {step}")]
    Drained { step: Step },
}

impl EndCause {
    /// Whether the generation ended as somebody asked for, without a fault.
    pub(crate) fn is_planned(&self) -> bool {
        matches!(
            self,
            Self::Drained { .. } | Self::Paused | Self::MachineRestarted { .. } | Self::Overtaken { .. }
        )
    }
}

/// The machine `from` cannot connect to `to`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("machine {from} cannot reach machine {} at {}", to.machine, to.address)]
pub struct FailedLink {
    pub from: MachineName,
    pub to: Peer,
    pub cause: LinkCause,
}

/// The likely cause of a [`FailedLink`], with what to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LinkCause {
    #[error(
        "that machine reaches the coordinator from {seen}, so it is behind NAT; run its container in the host's network (docker run --network host)"
    )]
    Translated { seen: IpAddr },
    #[error("that is a loopback address; give that machine another with m2t-worker --address")]
    Loopback,
    #[error("{0}{advice}", advice = advice_on(*.0))]
    Connection(ConnectionFailure),
}

fn advice_on(failure: ConnectionFailure) -> &'static str {
    match failure {
        ConnectionFailure::Stalled => "",
        ConnectionFailure::OtherMachine => "; choose another with m2t-worker --address",
        _ => {
            "; open the range of the workers' --ports (without it, all TCP ports), or choose another network with m2t-worker --address"
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LossCause {
    #[error("silent for {} ms", .0.as_millis())]
    Silence(Duration),
    #[error("its connection ended and it did not reconnect within {} ms", .0.as_millis())]
    Disconnection(Duration),
    /// Another daemon process of the same name attached.
    #[error("its worker was restarted")]
    Restart,
    #[error("it did not reconnect after a restart of the coordinator")]
    NotReconnected,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DrainReason {
    #[error("the coordinator was asked to stop")]
    Stop,
    #[error("a machine is leaving")]
    Leaving,
    #[error("the machine with the newest state cannot continue, and saves it")]
    SaveState,
    #[error("the state is saved before any step is undone")]
    Rollback,
    #[error("the state is saved before the trainers restart")]
    Restart,
    #[error("this group is too small to train, and only tests the network")]
    Test,
    #[error("the run was paused")]
    Pause,
    #[error("a machine is excluded")]
    SetAside,
    /// Devices are on standby while others host several ranks.
    #[error("more devices are available")]
    Grow,
    #[error("another split of the batch suits the devices better")]
    Rebalance,
    #[error("checkpoints are too slow to leave the state on one machine")]
    Replicate,
    #[error("the deadline calls for another length of the run")]
    Retime,
    #[error("the last step is done")]
    LastStep,
    #[error("too many files are damaged")]
    TooDamaged,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RunFailure {
    /// Every machine refused the input, and they are enough to begin.
    #[error("{reason}")]
    Refused { reason: String },
    #[error("the trainers of every machine keep failing: {reason}")]
    AllSetAside { reason: String },
    #[error(
        "{n_damaged} of {n_samples} files cannot be decoded, more than run.replaced_limit = {limit} allows (events.jsonl names them); \
         give m2t train or m2t-coordinator a higher --set run.replaced_limit=… and run the same command again, or repair the files (m2t data check DIR lists them all) and start a new run"
    )]
    TooDamaged {
        n_damaged: usize,
        n_samples: u64,
        limit: String,
    },
    #[error(
        "it has no checkpoint left, and its initial weights cannot be imported again: {problem}; once they can, the same command continues"
    )]
    WeightsLost { problem: String },
    #[error(
        "it began with imported weights and has no checkpoint left; put one back into checkpoints/, or repeat m2t import or #branch with another folder"
    )]
    ImportLost,
    #[error(
        "it was extended at step {from} and has no checkpoint of that step or a later one, and earlier steps had another schedule; \
         put such a checkpoint back into checkpoints/, or use another output folder"
    )]
    ExtensionLost { from: Step },
    #[error(
        "the deadline is too near: the run needs at least {} at its measured speed, and was given {}; \
         repeat the command with more time or more devices",
        span(*needed), span(*given)
    )]
    TooLittleTime { given: Duration, needed: Duration },
    #[error("{cause}; {advice}")]
    Halted { cause: HaltCause, advice: String },
}

/// Why a run ends that could hold its machines for longer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HaltCause {
    #[error("{}, and nobody resumed it within {} (run.pause_limit)", describe_pause(*.cause), span(*.limit))]
    Paused { cause: PauseCause, limit: Duration },
    #[error("its encoder has collapsed or diverged (run.on_collapse)")]
    Collapsed,
    #[error("it could not take a step for too long (run.pause_limit): {obstacle}")]
    Idle { obstacle: String },
}

fn describe_pause(cause: PauseCause) -> &'static str {
    match cause {
        PauseCause::NotFinite => "a step was not finite",
        PauseCause::NoMajority => "its devices disagreed",
        PauseCause::DataUnreadable => "its data could not be read",
    }
}

impl RunFailure {
    pub(crate) fn outcome(&self) -> RunOutcome {
        match self {
            Self::Refused { .. }
            | Self::WeightsLost { .. }
            | Self::ImportLost
            | Self::TooLittleTime { .. }
            | Self::ExtensionLost { .. } => RunOutcome::Refused,
            Self::AllSetAside { .. } | Self::TooDamaged { .. } => RunOutcome::Failed,
            Self::Halted { .. } => RunOutcome::Halted,
        }
    }
}

/// Formats devices or machines as text. Names the first eight and counts the rest.
pub(crate) fn list(items: &[impl std::fmt::Display]) -> String {
    some_of(items.iter())
}

fn list_machines(machines: &BTreeSet<MachineName>) -> String {
    let names: Vec<String> = machines.iter().map(|name| format!("machine {name}")).collect();
    list(&names)
}

/// Describes a generation and the state it starts from.
pub(crate) fn start_of(generation: Generation, start_from: &StateSource) -> String {
    match start_from {
        StateSource::Initial => format!("generation {generation} from the beginning"),
        StateSource::Checkpoint(name) => format!("generation {generation} from step {}", name.step()),
        StateSource::Peer { step, .. } => format!("generation {generation} from step {step} in memory"),
    }
}
