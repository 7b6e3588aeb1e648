//! Notices for people. They appear in the log, the event file and the status.

use std::time::Duration;

use m2t_common::protocol::machine::{RunOutcome, StateSource};
use m2t_common::protocol::manifest::CheckpointName;
use m2t_common::protocol::operator_command::OperatorCommand;
use m2t_common::protocol::pace::StepTimes;
use m2t_common::protocol::report::{CheckpointCost, ReplacedFile};
use m2t_common::quality::evaluation::EvaluationLine;
use m2t_common::quality::verdict::{Outset, Verdict};
use m2t_common::records::journal::{Ruling, RulingKind};
use m2t_common::records::ledger::MetricsGap;
use m2t_common::{DeviceId, Generation, MachineName, Step, counted, some_of, span};

use crate::reason::{DrainReason, EndCause, FailedLink, JoinRefusal, LossCause, RunFailure, list, start_of};
use crate::regroup_timing::RegroupTiming;

mod severity;

pub use severity::Severity;

#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Notice {
    #[error("a new run begins")]
    Begun,
    #[error("the run continues; the next generation is {} and starts at step {step}", .generation.next())]
    Continued {
        /// The highest so far.
        generation: Generation,
        step: Step,
    },
    #[error("generation {generation} may still be training; waiting for its machines to reconnect")]
    Recovering { generation: Generation },
    #[error("the trainer of device {device} failed before it joined a group: {reason}")]
    StandByFailed { device: DeviceId, reason: String },
    #[error(
        "the run is bound to a data set of {n_samples} images, {} per epoch, {} in all",
        counted(*.steps_per_epoch, "step"), counted(*.total_steps, "step")
    )]
    DataBound {
        n_samples: u64,
        steps_per_epoch: u64,
        total_steps: u64,
    },
    #[error("an operator {}", describe_command(.command))]
    CommandAccepted { command: OperatorCommand },
    /// Also sent when a coordinator restarts a paused run.
    #[error("paused at step {step}; {ways}")]
    Paused { step: Step, ways: String },
    #[error("{} cannot be decoded and is replaced by sample {} on machine {machine}: {}", .file.path, .file.by.0, .file.reason)]
    Replaced {
        machine: MachineName,
        file: ReplacedFile,
    },
    #[error("device {device} waits for {path}, which is slow to read; check the storage or the mount")]
    SlowFile {
        device: DeviceId,
        /// Relative to the data folder.
        path: String,
    },
    #[error(
        "device {device} holds the group back: it needs {slowdown:.1} times as long as the others ({times}); \
         check its load, cooling and storage, or continue without its machine: m2t drain {}", .device.machine
    )]
    SlowDevice {
        device: DeviceId,
        slowdown: f64,
        times: StepTimes,
    },
    #[error("device {device} keeps up with the others again")]
    KeepsUp { device: DeviceId },
    #[error("machine {machine} is left out, because {link}: {}", .link.cause)]
    CutOff { machine: MachineName, link: FailedLink },
    #[error("machine {machine} reaches the others again")]
    BackInReach { machine: MachineName },
    #[error(
        "groups keep failing before their first step, so all trainers restart and look for network ports again"
    )]
    TrainersRestart,
    #[error("groups still fail before their first step; trying without {}", list(.machines))]
    TryingWithout { machines: Vec<MachineName> },
    #[error(
        "machine {machine} is left out for {}, because the others train only without it; \
         hint: check its RDMA ports (ibstat) and its log with NCCL_DEBUG=INFO, then run m2t readmit {machine}",
        span(*pause)
    )]
    Isolated { machine: MachineName, pause: Duration },
    #[error("machine {machine} trains with the others again")]
    TrainsAgain { machine: MachineName },
    #[error("machine {machine} cannot read its data, and training waits for it: {reason}")]
    DataAway {
        machine: MachineName,
        /// Names a file and the error.
        reason: String,
    },
    #[error("machine {machine} can read its data again, after {} s", .after.as_secs())]
    DataBack { machine: MachineName, after: Duration },
    #[error("step {step} was dropped by all devices: on device {device}, {reason}; {then}")]
    NotFinite {
        device: DeviceId,
        step: Step,
        /// What is not finite, and for which images.
        reason: String,
        then: &'static str,
    },
    /// After a collapse, or a step that was not finite.
    #[error("{advice}")]
    LastHealthy { advice: String },
    #[error("step {reached} has no checkpoint, so the run repeats the steps after {kept}")]
    Unsaved { reached: Step, kept: Step },
    /// After `run.data_wait`.
    #[error("machine {machine} could not read its data for {} s, so the run pauses until it can", .after.as_secs())]
    DataGivenUp { machine: MachineName, after: Duration },
    #[error("the checkpoint of step {step} could not be written, training continues: {reason}")]
    CheckpointFailed {
        step: Step,
        /// Cause and remedy, as a sentence.
        reason: String,
    },
    /// A group that stops writes its last checkpoint, and tries again until it succeeds.
    #[error(
        "waiting for the checkpoint of step {step}, which cannot be written yet: {reason}; \
         a second Ctrl-C stops at once, and the run then continues from step {resume_from}"
    )]
    CheckpointAwaited {
        step: Step,
        /// Cause and remedy, as a sentence.
        reason: String,
        resume_from: Step,
    },
    #[error(
        "{}: {} {}",
        if .evaluation.step.0 == 0 { "at the start".to_owned() } else { format!("after epoch {}", .evaluation.epoch) },
        .evaluation.encoder_name(.result), .evaluation.summary()
    )]
    Evaluated {
        evaluation: Box<EvaluationLine>,
        /// What the run calls its result.
        result: &'static str,
    },
    #[error("{verdict}")]
    Judged { verdict: Verdict },
    #[error("{outset}")]
    TeacherCompared { outset: Outset },
    #[error("the state of step {step} could not be evaluated, training continues: {reason}")]
    EvaluationFailed {
        step: Step,
        /// Cause and remedy, as a sentence.
        reason: String,
    },
    #[error(
        "the online probe measures no accuracy, because {reason}; hint: it needs training images in a folder per class, and held-out \
         images of these classes in --val DIR; --set run.evaluate=light computes k-NN accuracies without held-out images"
    )]
    NoOnlineProbe { reason: String },
    #[error("machine {machine} attached with {}", counted(*.n_devices as u64, "device"))]
    Attached { machine: MachineName, n_devices: usize },
    #[error("on machine {machine}, {warning}")]
    SlowNetwork { machine: MachineName, warning: String },
    #[error("a new run would be faster on GPUs with {options}")]
    CouldBeFaster { options: String },
    #[error("machine {machine} reads {path} instead of {of_run}")]
    LocalData {
        machine: MachineName,
        path: String,
        of_run: String,
    },
    #[error(
        "machines with unequal numbers of GPUs could not train together; trying equal numbers, with the other GPUs on standby"
    )]
    UnequalGpus,
    #[error(
        "splitting the batch by the devices' measured speeds, for about {percent} % of the current speed{}",
        too_slow(standing_by)
    )]
    Rebalanced {
        percent: u64,
        standing_by: Vec<DeviceId>,
    },
    #[error("the run has {} left until its deadline, so its measured speed decides its length", span(*left))]
    Timed { left: Duration },
    #[error(
        "the deadline has passed, so the run lowers its learning rate in a few steps and ends; \
         another --time or --until sets a new deadline"
    )]
    PastDeadline,
    #[error(
        "the new deadline is too near, so the run goes on as before; it needs at least {} at its measured speed",
        span(*needed)
    )]
    DeadlineRefused { needed: Duration },
    #[error("at {step_time:.2?} per step, the schedule now ends at step {last}, {}", punctuality(*late_by))]
    Retimed {
        last: Step,
        step_time: Duration,
        late_by: Duration,
    },
    #[error("checkpoint {name} was not used, because its steps were undone")]
    UndoneCheckpoint { name: CheckpointName },
    #[error("the metrics of {0} were lost, but the training was not")]
    Unlogged(MetricsGap),
    #[error("machine {machine} reconnected")]
    Reconnected { machine: MachineName },
    #[error("machine {machine} is ready to train")]
    Ready { machine: MachineName },
    #[error("machine {machine} is excluded: {reason}; to use it again, run m2t readmit {machine}")]
    SetAside { machine: MachineName, reason: String },
    #[error("the run mixes {kinds}, so its last bits depend on the placement")]
    MixedArithmetic { kinds: String },
    #[error(
        "the run continues with libtorch {now} after {before}, so its last bits may differ from those of an unbroken run"
    )]
    OtherLibtorch { before: String, now: String },
    #[error("GPU {device} is in quarantine: {reason}; to use it again, run m2t readmit {}", device.machine)]
    Quarantined { device: DeviceId, reason: String },
    #[error("machine {machine} cannot train: {reason}")]
    Unable { machine: MachineName, reason: String },
    #[error("machine {machine} was refused: {refusal}")]
    Refused {
        machine: MachineName,
        refusal: JoinRefusal,
    },
    #[error("the connection of machine {machine} ended; waiting for it to reconnect")]
    Disconnected { machine: MachineName },
    #[error("machine {machine} is lost: {by}")]
    Lost { machine: MachineName, by: LossCause },
    #[error("machine {machine} was asked to stop and leaves at the next step boundary")]
    Leaving { machine: MachineName },
    #[error("machine {machine} left")]
    Left { machine: MachineName },
    #[error("formed {} on {}", start_of(*.generation, .start_from), counted(*.n_devices as u64, "device"))]
    Formed {
        generation: Generation,
        n_devices: usize,
        start_from: StateSource,
    },
    #[error("generation {generation} committed its first step; the regroup took {timing}")]
    Recovered {
        generation: Generation,
        timing: RegroupTiming,
    },
    #[error("generation {generation} trains")]
    Training { generation: Generation },
    #[error("generation {generation} ended: {cause}")]
    Ended { generation: Generation, cause: EndCause },
    /// A failure in a generation that has ended already.
    #[error("device {device} of generation {generation} failed as well: {reason}")]
    AlsoFailed {
        generation: Generation,
        device: DeviceId,
        reason: String,
    },
    #[error("all devices stop at the next step boundary: {why}")]
    Draining { why: DrainReason },
    #[error("checkpoint {name} is complete and verified{}", cost.describe().map_or(String::new(), |cost| format!("; {cost}")))]
    Checkpoint {
        name: CheckpointName,
        cost: CheckpointCost,
    },
    #[error("checkpoint {name} is damaged and was set aside: {problem}")]
    Damaged { name: CheckpointName, problem: String },
    #[error("checkpoint {name} is no longer in the output folder; using the one before it")]
    Missing { name: CheckpointName },
    #[error("the run has no checkpoint left, so it imports {weights} again and repeats all its steps")]
    ImportingAgain { weights: String },
    #[error(
        "at step {step} the state of {} differs from that of the other devices, although all were equal at step {agreed}; \
         the run continues with the state of the majority; if this happens again, check the device's memory and processor",
        list(.devices)
    )]
    ReplicaDiffers {
        step: Step,
        devices: Vec<DeviceId>,
        /// The last step at which all devices had the same state.
        agreed: Step,
    },
    #[error(
        "at step {step} the states of {} differ without a majority, so the run is paused; \
         m2t resume continues from step {resume_from}, the newest state known to be good, and repeats the steps after it",
        list(.devices)
    )]
    NoMajority {
        step: Step,
        devices: Vec<DeviceId>,
        resume_from: Step,
    },
    #[error("{}; {}", .0.report, advice(.0))]
    Ruled(Box<Ruling>),
    #[error("the run goes back to step {to}, and the later steps are undone{}", way_back(*.to, *.saved))]
    WentBack { to: Step, saved: Step },
    #[error("all steps up to {upto} count, and the run continues from there")]
    Accepted { upto: Step },
    #[error("the run pauses, because {problem}; m2t resume --from STEP continues it from one of these steps: {}", some_of(.steps.iter().rev()))]
    StepNeeded { problem: String, steps: Vec<Step> },
    #[error(
        "checkpoint {name} was set aside: a faulty device may have computed it; all devices last had the same state at step {agreed}"
    )]
    Suspect {
        name: CheckpointName,
        /// The last step at which all devices had the same state.
        agreed: Step,
    },
    #[error("the disk does not take all records; the run continues and keeps them in memory: {reason}")]
    DiskFailed {
        /// What could not be written, why, and what to do.
        reason: String,
    },
    #[error(
        "the disk takes records again, after {} s; {}", .after.as_secs(),
        if *.n_lost == 0 { "none was lost".to_owned() } else { format!("{} did not fit into memory and were lost", counted(*.n_lost, "line")) }
    )]
    DiskRecovered { after: Duration, n_lost: u64 },
    #[error(
        "the output folder is gone; unless it is back within {} s, the coordinator ends without it", .within.as_secs()
    )]
    FolderAwaited { within: Duration },
    #[error(
        "the coordinator ends without its output folder {folder}; lost are {} and {} in memory; if the folder was \
         moved, move it back and the same command continues from step {resume_from}; if it was removed, the whole run is lost",
        counted(step.0.saturating_sub(resume_from.0), "step"), counted(*.n_records, "record")
    )]
    FolderGivenUp {
        folder: String,
        /// The last committed step.
        step: Step,
        resume_from: Step,
        n_records: u64,
    },
    #[error("finished at step {step}; the state's digest is {state_digest}")]
    Finished { step: Step, state_digest: String },
    #[error("stopped; the same command continues from step {resume_from}{}", if *.is_paused { ", once m2t resume has ended its pause" } else { "" })]
    Stopped { resume_from: Step, is_paused: bool },
    #[error("the run {}: {}", describe_end(.0), .0)]
    Failed(RunFailure),
}

fn describe_end(failure: &RunFailure) -> &'static str {
    match failure.outcome() {
        RunOutcome::Refused => "cannot be trained",
        _ => "failed",
    }
}

fn describe_command(command: &OperatorCommand) -> String {
    match command {
        OperatorCommand::Pause => "paused the run".to_owned(),
        OperatorCommand::Resume => "resumed the run".to_owned(),
        OperatorCommand::ResumeFrom(step) => format!("resumed the run from step {step}"),
        OperatorCommand::Stop => "stopped the run".to_owned(),
        OperatorCommand::Drain(machine) => format!("requested a drain of machine {machine}"),
        OperatorCommand::Readmit(machine) => format!("readmitted machine {machine}"),
        OperatorCommand::Dismiss(machine) => format!("dismissed the lost machine {machine}"),
        OperatorCommand::Elastic => "turned elastic batches on".to_owned(),
        OperatorCommand::RemoveDeadline => "removed the deadline".to_owned(),
        OperatorCommand::Deadline(within) => format!("gave the run {} to end", span(*within)),
        OperatorCommand::Begin => "let the run begin with the devices that it has".to_owned(),
    }
}

fn punctuality(late_by: Duration) -> String {
    if late_by.is_zero() {
        return "before the deadline".to_owned();
    }
    format!("about {} after the deadline", span(late_by))
}

fn too_slow(devices: &[DeviceId]) -> String {
    match devices {
        [] => String::new(),
        _ => format!(
            "; on standby until a later trial: {}",
            crate::reason::list(devices)
        ),
    }
}

/// Returns what an operator can do about a ruling.
fn advice(ruling: &Ruling) -> String {
    let (faulty, is_undecided) = match &ruling.kind {
        RulingKind::Fault { faulty, is_undecided } => (faulty, *is_undecided),
        RulingKind::Copies => return "training continues; copy the file again, and compare the rest of the data".to_owned(),
        RulingKind::Views => return "training continues; install the same build on all machines, and test them if it happens again".to_owned(),
        RulingKind::Mixed { .. } => return "the run's last bits depend on the placement".to_owned(),
        RulingKind::Misread => return "the step is computed again; unless the file was just changed, test that machine's storage and memory".to_owned(),
        RulingKind::LeftOut { .. } => return "to train with it all the same, start the coordinator with --set run.mixed_arithmetic=allow".to_owned(),
    };

    let mut clauses = Vec::new();
    if let Some(first) = faulty.first() {
        clauses.push(format!(
            "m2t readmit {} takes the device back",
            first.device.machine
        ));
    }
    if is_undecided {
        clauses
            .push("the run pauses: test the devices or add another machine, then run m2t resume".to_owned());
    }
    if ruling.report.is_open {
        let last = ruling.report.step.0.saturating_sub(1);
        clauses.push(format!(
            "m2t resume --from {last} accepts the steps instead of repeating them"
        ));
    }
    clauses.push("m2t resume --from STEP goes back to an earlier checkpoint".to_owned());
    clauses.join("; ")
}

/// Returns how an operator can take a rollback back. `saved` is the step of the newest checkpoint that the run had.
fn way_back(to: Step, saved: Step) -> String {
    if saved <= to {
        return String::new();
    }
    format!("; until they are repeated, m2t resume --from {saved} restores them")
}
