//! Events that the shell passes to the core.

use std::net::IpAddr;

use m2t_common::protocol::machine::FromMachine;
use m2t_common::protocol::manifest::{CheckpointName, Origin};
use m2t_common::protocol::operator_command::OperatorCommand;
use m2t_common::protocol::pace::Goodput;
use m2t_common::protocol::report::CheckpointReport;
use m2t_common::quality::MeasureLog;
use m2t_common::quality::evaluation::EvaluationLine;
use m2t_common::quality::verdict::MeasureHistory;
use m2t_common::records::ledger::InitialWeights;
use m2t_common::records::ownership::Provenance;
use m2t_common::{Generation, Step};

/// A stream from a daemon. The shell never reuses a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamId(pub u64);

/// The addresses of a stream's connection, as the coordinator sees them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamEnds {
    pub machine: IpAddr,
    pub coordinator: IpAddr,
}

/// A request from an operator. The shell never reuses a number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestId(pub u64);

#[derive(Clone, Debug, PartialEq)]
pub enum Input {
    /// The first input: the contents of the output folder.
    Started(DiskState),
    Message {
        stream: StreamId,
        message: FromMachine,
    },
    /// The daemon at this stream keeps the last placement that it received there. The stream must lose no message and
    /// keep their order, because it gets each placement once: later assignments of the generation have an empty one.
    KeepsPlacement {
        stream: StreamId,
    },
    /// Precedes the stream's messages.
    StreamOpened {
        stream: StreamId,
        ends: StreamEnds,
    },
    StreamEnded {
        stream: StreamId,
    },
    /// The shell has stored a checkpoint from a machine's spool, which `generation` wrote.
    CheckpointDelivered {
        generation: Generation,
        report: CheckpointReport,
    },
    /// The shell found the checkpoint of an
    /// [`Effect::VerifyCheckpoint`](crate::Effect::VerifyCheckpoint) complete.
    CheckpointVerified(CheckpointReport),
    /// The measures in a checkpoint's manifest. Precedes [`Input::CheckpointVerified`], because their reports may have been lost.
    CheckpointMeasures {
        name: CheckpointName,
        measures: MeasureLog,
    },
    /// The shell found the checkpoint incomplete or damaged.
    CheckpointBroken {
        name: CheckpointName,
        problem: String,
    },
    /// The shell cannot tell whether the checkpoint is complete, because the output folder is away.
    FolderUnreadable {
        name: CheckpointName,
        problem: String,
    },
    /// The verified checkpoint of an [`Effect::ImportWeights`](crate::Effect::ImportWeights), or why there is none.
    WeightsImported(Result<CheckpointReport, String>),
    /// Answers [`Effect::Restore`](crate::Effect::Restore) with all evaluations that the run now has, or with the obstacle.
    Restored(Result<Vec<EvaluationLine>, String>),
    /// The measures in the metrics. Precedes [`Input::Restored`], so that it is known which restored checkpoints are healthy.
    MeasuresRead(MeasureHistory),
    /// The steps whose undone checkpoints are still on disk. Precedes each [`OperatorCommand::ResumeFrom`], because users
    /// may delete them.
    UndoneFound(Vec<Step>),
    /// A signal asked the coordinator to stop.
    Stop,
    /// The same for a coordinator that runs as a service: the machines wait for its successor.
    Interrupt,
    Command {
        /// Returned with the [`Effect::Reply`](crate::Effect::Reply).
        request: RequestId,
        command: OperatorCommand,
    },
    /// The journal durably holds the first `n_records` records that this coordinator has
    /// [persisted](crate::Effect::Persist).
    Persisted {
        n_records: u64,
    },
    /// The disk did not take everything yet. `None` once it has.
    Backlog(Option<Backlog>),
    /// The time of day is now ahead of the inputs' times by so much, after a suspend or because the clock was set.
    ClockMoved {
        lag_ms: i64,
    },
    /// Time has passed; see [`Core::next_deadline`](crate::Core::next_deadline).
    Tick,
}

/// Records and lines that wait in memory for the disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backlog {
    pub n_waiting: u64,
    /// Lines that no longer fitted into memory.
    pub n_lost: u64,
    /// What could not be written, why, and what to do.
    pub reason: String,
    /// Whether the output folder is missing, or another run's.
    pub is_folder_gone: bool,
}

/// Contents of the output folder when the coordinator starts.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct DiskState {
    /// Complete checkpoints, oldest first. Only the newest must have been verified byte by byte.
    pub found: Vec<FoundCheckpoint>,
    /// Damaged and foreign checkpoints, each with what is wrong.
    pub damaged: Vec<(CheckpointName, String)>,
    /// Last step of the metrics file.
    pub metrics: Step,
    /// Last step whose checkpoint has the head of the hash chain.
    pub chained: Step,
    /// Last step of the full ledger. Without that file, the last step of the metrics.
    pub samples: Step,
    /// Results, oldest first.
    pub evaluations: Vec<EvaluationLine>,
    pub measures: MeasureHistory,
    /// As the ledger file has it.
    pub goodput: Goodput,
    /// The weights with which the run began, as far as its files name any.
    pub initial_weights: Option<InitialWeights>,
}

/// A checkpoint as its manifest describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundCheckpoint {
    pub report: CheckpointReport,
    /// Size of the data set it was made with.
    pub n_samples: u64,
    pub origin: Option<Origin>,
}

impl FoundCheckpoint {
    pub(crate) fn provenance(&self) -> Provenance<'_> {
        Provenance {
            step: self.report.step,
            state_digest: &self.report.state_digest,
            n_samples: self.n_samples,
            recipe: None,
            origin: self.origin.as_ref(),
        }
    }
}
