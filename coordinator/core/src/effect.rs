//! Everything the core asks the shell to do.

use m2t_common::protocol::machine::{RunOutcome, ToMachine};
use m2t_common::protocol::manifest::CheckpointName;
use m2t_common::protocol::operator_command::CommandReply;
use m2t_common::protocol::report::{CheckpointReport, LoaderStage, StepReport};
use m2t_common::quality::evaluation::EvaluationLine;
use m2t_common::recipe::schedule::Rates;
use m2t_common::records::ledger::{InitialWeights, SampleLine};
use m2t_common::{Generation, Step, Timestamp};

use crate::JournalRecord;
use crate::input::{RequestId, StreamId};
use crate::notice::Notice;
use crate::regroup_timing::RegroupTiming;

/// An action for the shell. Effects must be carried out in the order given.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Write a record to the journal, after the earlier ones. [`Input::Persisted`](crate::Input::Persisted) reports
    /// that it is durable.
    Persist(JournalRecord),
    /// Send a message. If the stream has ended, the message is dropped.
    Send {
        stream: StreamId,
        message: ToMachine,
    },
    /// End a stream once everything sent on it has gone out.
    Close {
        stream: StreamId,
    },
    /// Add a committed step to metrics and log. Steps come in ascending order and only once, until
    /// a `TruncateAfter`.
    WriteMetrics(Box<CommittedStep>),
    /// Add the samples of a committed step to the full ledger. The order is that of
    /// `WriteMetrics`, a little later.
    WriteSamples(SampleLine),
    WriteEvaluation(Box<EvaluationLine>),
    /// Remove the steps after `after` from metrics, log and evaluations, because the next
    /// generation repeats them.
    TruncateAfter {
        after: Step,
    },
    /// Check that a checkpoint is complete on disk. The shell answers with
    /// [`Input::CheckpointVerified`](crate::Input::CheckpointVerified) or
    /// [`Input::CheckpointBroken`](crate::Input::CheckpointBroken).
    VerifyCheckpoint(CheckpointReport),
    /// Write the checkpoint of step 0 from exactly these weights. The shell answers with
    /// [`Input::WeightsImported`](crate::Input::WeightsImported).
    ImportWeights(InitialWeights),
    /// Delete the folder of a checkpoint that newer ones replaced.
    DeleteCheckpoint(CheckpointName),
    /// Rename the folder of an unusable checkpoint, so that it is out of the way but can still be inspected.
    SetAsideCheckpoint(CheckpointName),
    /// The same for a checkpoint that `generation` finished after its end, unless a later generation has replaced it.
    SetAsideLate {
        name: CheckpointName,
        generation: Generation,
    },
    /// Move every checkpoint after this step out of the run, including those that nobody has reported, and keep a copy of
    /// the steps' metrics with them.
    UndoAfter {
        after: Step,
    },
    /// Put such checkpoints and their metrics in the place of the steps after `after`. The shell answers with
    /// [`Input::Restored`](crate::Input::Restored).
    Restore {
        after: Step,
        checkpoints: Vec<CheckpointReport>,
    },
    Reply {
        request: RequestId,
        reply: CommandReply,
    },
    /// Report something to people, in the log and in the event file.
    Notify {
        at: Timestamp,
        notice: Notice,
    },
    /// End the process once everything sent has gone out. Only `GiveUp` can follow.
    Exit(RunOutcome),
    /// End the process with this outcome instead, without what still waits for the disk.
    GiveUp(RunOutcome),
}

/// Metrics of one committed step.
#[derive(Clone, Debug, PartialEq)]
pub struct CommittedStep {
    pub generation: Generation,
    /// Counted from 0.
    pub epoch: u64,
    /// Counted from 0.
    pub step_in_epoch: u64,
    pub steps_per_epoch: u64,
    pub total_steps: u64,
    /// Report of the device that hosts rank 0, or of the next one that has reported. `report.step` is the
    /// state's step after the commit, so the first is 1.
    pub report: StepReport,
    /// Rates that the step used: those scheduled for step `report.step` − 1.
    pub rates: Rates,
    /// Global batch size divided by the duration on the slowest device.
    pub images_per_second: f64,
    /// Largest share of the step that any device spent waiting for data, 0 to 1.
    pub data_wait: f64,
    /// Slowest loader stage of that device; `None` if the wait is negligible.
    pub bottleneck: Option<LoaderStage>,
    /// Duration of the regroup that this step completes. Only the first step of a generation has one.
    pub regroup: Option<RegroupTiming>,
    /// Estimated time until the last step, at the present speed.
    pub remaining_seconds: f64,
}
