//! The supervisor's interface to the daemon: inputs and effects.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use m2t_common::protocol::gpu::GpuNetwork;
use m2t_common::protocol::machine::{
    DatasetInfo, DeviceInfo, FromMachine, ObjectVersions, Probe, RunOutcome, ToMachine, UnreachablePeer,
    Welcome, run_id,
};
use m2t_common::protocol::manifest::CheckpointName;
use m2t_common::protocol::sockets::PortRange;
use m2t_common::protocol::survey::SurveyTopic;
use m2t_common::protocol::trainer::{FromTrainer, ToTrainer};
use m2t_common::recipe::InputFile;
use m2t_common::{DeviceIndex, Generation, MachineName, Recipe};

#[derive(Clone, Debug)]
pub struct MachineIdentity {
    pub machine: MachineName,
    pub version: String,
    pub instance: u64,
    /// Vector instructions of the processor.
    pub instruction_set: String,
    /// Cores that the daemon may use, by its affinity and its control group.
    pub n_cores: usize,
    /// Name of the build of libtorch; empty if it is not known.
    pub libtorch: String,
    pub devices: Vec<DeviceInfo>,
    pub network: Option<GpuNetwork>,
    /// The address for other machines, if the user has chosen one.
    pub chosen_address: Option<IpAddr>,
    pub ports: Option<PortRange>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TrainerKey {
    pub device: DeviceIndex,
    /// Increases by one with each process of the device.
    pub serial: u64,
}

/// What a machine must see before it can train.
#[derive(Clone, Debug, PartialEq)]
pub struct RunFolders {
    pub recipe: Box<Recipe>,
    pub data: PathBuf,
    pub output: PathBuf,
    /// Expected content of `.probe` in the output folder.
    pub probe: String,
    /// The run's data set, once the first generation has fixed it.
    pub bound: Option<DatasetInfo>,
}

impl RunFolders {
    pub(super) fn of(welcome: Welcome) -> Self {
        Self {
            recipe: Box::new(welcome.recipe),
            data: welcome.data,
            output: welcome.output,
            probe: welcome.probe,
            bound: welcome.bound,
        }
    }

    /// Returns where a machine with this `copy` reads the data.
    pub fn data_at<'a>(&'a self, copy: Option<&'a DataCopy>) -> &'a Path {
        copy.map_or(&self.data, |copy| &copy.path)
    }

    pub fn run_id(&self) -> String {
        run_id(&self.output, &self.probe, &self.recipe)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PreflightResult {
    /// The machine's own copy of the data, if it reads that instead of the coordinator's path.
    pub copy: Option<DataCopy>,
    pub info: DatasetInfo,
    /// How this machine's data differ from the run's, as a clause.
    pub difference: Option<String>,
    /// Empty unless the data are in a bucket.
    pub versions: Vec<ObjectVersions>,
    /// `None` if the machine shares the output folder.
    pub spool: Option<SpoolFolders>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataCopy {
    pub path: PathBuf,
    /// Whether the machine has found it equal to the original.
    pub is_compared: bool,
}

/// What takes the place of the coordinator's folders on a machine that does not see them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpoolFolders {
    /// For the trainers' checkpoints.
    pub output: PathBuf,
    /// A copy of the encoder, in a linear evaluation.
    pub encoder: Option<PathBuf>,
    /// The frozen teacher or the loss of which `output` has a copy.
    pub input: Option<InputFile>,
}

/// A checkpoint that is to travel between a spool and the coordinator. A fetch also replaces the spool's frozen network if
/// that is lost or damaged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transfer {
    /// Tells its events from late ones of others.
    pub number: u64,
    pub spool: SpoolFolders,
    /// `None` for a fetch that needs no checkpoint.
    pub name: Option<CheckpointName>,
    /// The generation that wrote the checkpoint, or starts from it.
    pub generation: Generation,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Direction {
    Deliver,
    Fetch,
}

/// Every event but `Progress` is the last of its transfer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TransferEvent {
    /// Sent at intervals in which bytes moved.
    Progress,
    Arrived,
    /// The coordinator does not need the checkpoint.
    Unwanted,
    /// Another attempt may succeed.
    Interrupted {
        reason: String,
    },
    /// No other attempt will.
    Failed {
        reason: String,
    },
}

#[derive(Clone, Debug, PartialEq)]
pub enum Input {
    Connected {
        /// The address at which other machines reach this one, and the port for probes.
        address: SocketAddr,
    },
    Disconnected,
    /// [`ToMachine::ReachedAt`] has named an address of this machine.
    Moved {
        address: IpAddr,
        /// Trainers that were started with another interface for NCCL, which keeps it for the life of the process.
        outdated: Vec<TrainerKey>,
    },
    Message(ToMachine),
    /// Result of an [`Effect::Preflight`], or why the machine cannot train.
    PreflightDone(RunFolders, Result<PreflightResult, String>),
    /// The preflight check has found that the worker's `--data` differs from the original.
    CopyRefused(String),
    /// [`TrainerEvent::Exited`] is the last event of each process.
    Trainer(TrainerKey, TrainerEvent),
    /// Result of an [`Effect::Probe`].
    Probed {
        number: u64,
        unreachable: Vec<UnreachablePeer>,
    },
    /// News of the [`Transfer`] with this number.
    Transfer(u64, TransferEvent),
    /// A signal asks this daemon to stop, for the first or the second time.
    StopRequested,
    Tick,
}

#[derive(Clone, Debug, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "nearly all events are messages")]
pub enum TrainerEvent {
    Message(FromTrainer),
    /// The trainer sent an invalid line.
    ProtocolError {
        reason: String,
    },
    LinkClosed,
    /// The process exited, or could not be started.
    Exited {
        /// Exit status and last line of standard error, as a sentence.
        how: String,
        kind: ExitKind,
    },
}

/// What the exit of a process reveals about who ended it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExitKind {
    /// As requested, or after a reported error: exit status 0 or 1, or SIGTERM.
    Plain,
    /// By SIGKILL from the daemon, from the kernel for lack of memory, or from another process.
    Killed,
    /// On its own, with another exit status or signal.
    Abnormal,
    /// Before the program began: it cannot be executed, or its libraries cannot be loaded.
    NotStarted,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    Send(FromMachine),
    /// Keep the report of a step on this machine's disk, until [`Effect::SendKept`] or [`Effect::ForgetKept`].
    Keep(DeviceIndex, FromTrainer),
    /// Send the kept reports of a device, oldest first, before anything else.
    SendKept(DeviceIndex),
    ForgetKept(DeviceIndex),
    /// Delete a checkpoint of this spool, because it is delivered or a newer one is complete.
    DeleteCheckpoint(PathBuf, CheckpointName),
    /// Delete a checkpoint that the coordinator does not know, if `output` is still the run's and has a whole newer one.
    DeleteUnreported {
        output: PathBuf,
        probe: String,
        name: CheckpointName,
    },
    /// Begin a transfer in place of any other in this direction, and report on it with [`Input::Transfer`].
    Transfer(Direction, Transfer),
    CancelTransfer(Direction),
    /// Try to reach other machines, then pass the result back as [`Input::Probed`].
    Probe(Probe),
    /// Find the answer to a question of the coordinator, and send it on the present stream.
    Survey(SurveyTopic, RunFolders),
    /// Check the folders, then pass the result back as [`Input::PreflightDone`].
    Preflight(RunFolders),
    /// Start a trainer. Its first message is [`ToTrainer::Prepare`] or [`ToTrainer::Start`].
    Spawn(TrainerKey, ToTrainer),
    SendToTrainer(TrainerKey, ToTrainer),
    /// Close the trainer's connection and send SIGTERM.
    End(TrainerKey),
    Kill(TrainerKey),
    /// No decision depends on what is logged.
    Log(Level, String),
    Exit(ExitReason),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    Info,
    Warning,
    Error,
    /// An error that the coordinator learns of, and logs as well.
    Reported,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExitReason {
    /// The run is over for this machine. If it failed, the coordinator's log gives the reason.
    Run(RunOutcome),
    /// An option was invalid, or the coordinator refused the machine.
    Refused { reason: String },
}
