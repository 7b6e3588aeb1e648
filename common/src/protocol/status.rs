//! The status of a run as plain data, for `m2t status`, its stream and the web page.

use std::ops::Range;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::ids::{DeviceIndex, Generation, MachineName, Rank, Step, Timestamp};
use crate::protocol::gpu::GpuNetwork;
use crate::protocol::pace::StepTimes;
use crate::protocol::report::{CheckpointReport, LoaderStage};
use crate::protocol::verification::MismatchReport;
use crate::quality::Measures;
use crate::quality::evaluation::EvaluationLine;
use crate::quality::verdict::{Closeness, Comparison, Verdict};
use crate::recipe::timeouts::RunTimeouts;

/// The status of a run at one moment.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Status {
    /// Name of the recipe.
    pub experiment: String,
    /// Name of the run, which is that of its output folder.
    #[serde(default)]
    pub name: String,
    /// Time of this status.
    pub at: Timestamp,
    /// The run's phase.
    pub phase: PhaseName,
    /// Why the run is in this phase and what it waits for, such as "6 of 8 devices; waiting for 2".
    pub reason: String,
    /// The fault for which the run paused itself, until it is resumed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paused_by: Option<PauseCause>,
    /// Whether the devices evaluate the encoder, and commit no steps meanwhile.
    #[serde(default)]
    pub is_evaluating: bool,
    /// How much of that evaluation is done, 0 to 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub evaluated_share: Option<f64>,
    /// Present while the frozen teacher of a distillation computes its features. No step is committed meanwhile.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub teacher_pass: Option<crate::protocol::report::TeacherPass>,
    /// The current generation; 0 before the first.
    pub generation: Generation,
    /// Number of ranks; 0 until an automatic recipe is chosen.
    pub world: u32,
    /// Images of a rank in a step.
    pub batch_per_rank: u32,
    /// The run waits while it has fewer devices than this.
    pub min_devices: u32,
    /// The run's timeouts by name, shortest first.
    #[serde(with = "crate::seconds::named")]
    pub waits: Vec<(String, Duration)>,
    /// The run's attached machines, sorted by name.
    pub machines: Vec<MachineStatus>,
    /// The machines that have gone without an operator's command, sorted by name. Each stays here until it returns, or
    /// until `m2t dismiss` names it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost_machines: Vec<LostMachine>,
    /// The group's speed as a share of that with all attached and lost devices, 0 to 1, estimated from the ranks that a
    /// device hosts; absent without a group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub speed_share: Option<f64>,
    /// Whether each generation may split the batch by the speed of its devices.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_elastic: bool,
    /// The estimated factor by which `m2t elastic` would speed the run up; absent unless that is a clear gain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub elastic_gain: Option<f64>,
    /// The images trained, against what the full cluster would have done; absent before the first step.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub goodput: Option<crate::protocol::pace::Goodput>,
    /// The time by which the run is to be finished; absent without `--time`, `--until` or `m2t deadline`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deadline: Option<Timestamp>,
    /// The estimated time at which the run will end; absent while unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ends_at: Option<Timestamp>,
    /// What the run sends between machines; absent unless several train together.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub traffic: Option<crate::protocol::pace::Traffic>,
    /// How far the run is, once its data set is known.
    pub progress: Option<RunProgress>,
    /// The newest complete checkpoint.
    pub checkpoint: Option<CheckpointReport>,
    /// The work since that checkpoint; absent without a group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at_risk: Option<WorkAtRisk>,
    /// How far the copy in a bucket is; absent without `--mirror`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mirror: Option<MirrorStatus>,
    /// How devices check each other; absent for a single device, and if `run.verify_every` is 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verification: Option<VerificationStatus>,
    /// The last 100 differences that devices have found between each other, oldest first. `m2t audit` lists all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mismatches: Vec<MismatchReport>,
    /// The newest result of each of the run's encoders and each method.
    #[serde(default)]
    pub evaluations: Vec<EvaluationLine>,
    /// The newest value of each measure, by name.
    #[serde(default)]
    pub measures: Measures,
    /// What is wrong with the encoder; empty if nothing is known to be.
    #[serde(default)]
    pub verdicts: Vec<Verdict>,
    /// Whether the encoder is better than what the run began with; absent until a later state is evaluated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub comparison: Option<Comparison>,
    /// The newest test of the online probe; absent unless `run.online_probe` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub online_evaluation: Option<EvaluationLine>,
    /// The newest evaluation of the teacher on masks or boxes; absent unless `run.evaluate_masks` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub miou_evaluation: Option<EvaluationLine>,
    /// Like `comparison`, by mIoU. Where both are present, this one is the verdict.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub miou_comparison: Option<Comparison>,
    /// Whether a distillation has brought the encoder closer to its teacher; absent unless `run.compared_images` measures it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub closeness: Option<Closeness>,
    /// The newest events, oldest first.
    pub events: Vec<RunEvent>,
}

impl Status {
    /// Returns what people call the run: its folder, or else its recipe.
    pub fn title(&self) -> &str {
        if self.name.is_empty() {
            &self.experiment
        } else {
            &self.name
        }
    }

    /// Returns the timeouts that a recipe changed. That of a step is left out, because it follows the
    /// measured steps.
    pub fn changed_timeouts(&self) -> impl Iterator<Item = &(String, Duration)> {
        let usual = RunTimeouts::default().ascending();
        let is_usual = move |name: &str, wait| name == "step" || usual.contains(&(name, wait));
        self.waits
            .iter()
            .filter(move |(name, wait)| !is_usual(name, *wait))
    }
}

/// The copy of a run in a bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorStatus {
    /// Its address.
    pub url: String,
    /// Step of its newest checkpoint.
    pub step: Option<Step>,
    /// Steps by which that checkpoint is older than the run's newest.
    pub lag_steps: u64,
    /// Age of the oldest checkpoint that is newer than the mirror's; 0 if there is none.
    #[serde(with = "crate::seconds")]
    pub lag: Duration,
    /// Why the mirror cannot be brought up to date.
    pub problem: Option<String>,
}

/// The steps that a second device computes again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerificationStatus {
    /// Steps within which every device is checked.
    pub cycle: u64,
    /// The step of the last check that passed; 0 before the first.
    pub passed: Step,
    /// Devices that this check did not cover, such as `node1:0`.
    pub unchecked: Vec<String>,
}

/// The phases of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PhaseName {
    /// Waiting for devices.
    #[default]
    Gathering,
    /// Ranks are placed on devices; trainers load the state and connect.
    Forming,
    /// The coordinator restarted and waits for reports of the generation that was training.
    Recovering,
    /// A generation ended. The next one is formed while the remaining devices keep their state in memory.
    Regrouping,
    /// Steps are being committed.
    Training,
    /// All devices stop at the next step boundary.
    Draining,
    /// An operator paused the run. Machines stay attached and wait.
    Paused,
    /// All steps are done.
    Finished,
    /// An operator stopped the run. The same commands continue it.
    Stopped,
    /// The run cannot continue.
    Failed,
}

impl PhaseName {
    /// Returns whether the run, or the work of this coordinator for it, has ended.
    pub fn is_over(self) -> bool {
        matches!(self, Self::Finished | Self::Stopped | Self::Failed)
    }
}

/// Faults for which a run pauses itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PauseCause {
    /// The loss, gradient or statistics of a step were not finite.
    NotFinite,
    /// The devices differed without a majority, or an operator must choose the step from which the run continues.
    NoMajority,
    /// A machine could not read its data for `run.data_wait`.
    DataUnreadable,
}

/// Status of one machine.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MachineStatus {
    /// Name of the machine.
    pub name: MachineName,
    /// Address at which the other machines reach it.
    pub address: String,
    /// What it is doing, for people, such as "training", "spare" or "checking data".
    pub state: String,
    /// What it is doing, for programs.
    #[serde(default)]
    pub activity: MachineActivity,
    /// Time since its last message.
    #[serde(with = "crate::seconds")]
    pub silent_for: Duration,
    /// The network that NCCL chose for its GPUs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<GpuNetwork>,
    /// Its devices.
    pub devices: Vec<DeviceStatus>,
}

/// A machine that has gone without an operator's command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostMachine {
    /// Name of the machine.
    pub name: MachineName,
    /// When it was last heard of.
    pub at: Timestamp,
    /// Why it counts as lost, for people.
    pub cause: String,
    /// Number of its devices.
    pub n_devices: u32,
    /// Whether it left at a step boundary, as after a signal. If not, it failed.
    pub has_left: bool,
}

/// What a machine is doing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MachineActivity {
    /// Its devices compute steps.
    Training,
    /// It is in the group, and cannot read its data.
    WaitingForData,
    /// Its trainers load the state and connect.
    Starting,
    /// Its devices stop at the next step boundary.
    Draining,
    /// It can train, and no group is training.
    Ready,
    /// It can train, and the group does not need it.
    Spare,
    /// Its worker checks the data and output folders.
    CheckingData,
    /// It was drained, and its worker is about to exit.
    Leaving,
    /// Its connection to the coordinator ended. It may still reconnect.
    ConnectionLost,
    /// Other machines cannot reach it.
    CutOff,
    /// Its trainers failed repeatedly. `m2t readmit` takes it back.
    SetAside,
    /// Its worker found a problem, such as missing data.
    CannotTrain,
    /// It would round differently from the run.
    CannotTakePart,
    /// The coordinator is of another version, and names no activity that this one knows.
    #[default]
    #[serde(other)]
    Unknown,
}

/// Status of one device.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct DeviceStatus {
    /// Number on its machine, from 0.
    pub index: DeviceIndex,
    /// "cpu" or the name of a GPU.
    pub kind: String,
    /// The ranks that it hosts in this generation.
    pub ranks: Vec<Rank>,
    /// The positions of each global batch that it computes, without `end`.
    pub shard: Range<u64>,
    /// The last step that it reported.
    pub step: Step,
    /// Share of its recent steps spent waiting for data, 0 to 1.
    pub data_wait: f64,
    /// The slowest stage of its loader, if it waited for data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bottleneck: Option<LoaderStage>,
    /// Files that take long to read while it waits for them, below the data folder.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub slow_files: Vec<String>,
    /// Where the time of its steps goes, once it has done one in this generation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub times: Option<StepTimes>,
    /// If it holds the group back: its time for computing and data, as a multiple of the others'.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slowdown: Option<f64>,
    /// Whether it is in quarantine, because it computed wrongly or kept failing. `m2t readmit` takes it back.
    #[serde(default)]
    pub is_quarantined: bool,
}

/// Learning rate and momenta are those of the next step, loss and speeds those of the last steps.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RunProgress {
    /// Number of committed steps.
    pub step: Step,
    /// Number of steps in the whole run.
    pub total_steps: u64,
    /// The epoch of the next step, from 0.
    pub epoch: u64,
    /// Steps done in this epoch.
    pub step_in_epoch: u64,
    /// Number of steps in an epoch, ⌊N / B⌋.
    pub steps_per_epoch: u64,
    /// Mean loss of the last committed step; none before the first.
    pub loss: Option<f64>,
    /// The learning rate.
    pub learning_rate: f64,
    /// Momentum of the teacher's parameters.
    pub parameter_momentum: f64,
    /// Weight of the batch in the teacher's running statistics.
    pub statistics_momentum: f64,
    /// Speed over all ranks.
    pub images_per_second: f64,
    /// Share of a step spent waiting for data, 0 to 1, on the device that waits longest.
    pub data_wait: f64,
    /// The slowest loader stage of the device that waits longest, if `data_wait` is more than 0.01.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bottleneck: Option<LoaderStage>,
    /// Estimated time to the last step; none while unknown.
    #[serde(default, with = "crate::seconds::optional")]
    pub remaining: Option<Duration>,
    /// Damaged files replaced since the coordinator started.
    pub replaced: u64,
}

/// An event of the run, for people.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunEvent {
    /// Time of the event.
    pub at: Timestamp,
    /// Stable name of the kind of event, such as `generation_formed`.
    pub kind: String,
    /// What happened, in a sentence.
    pub text: String,
}

impl RunEvent {
    /// Whether events of this kind recur all through a healthy run.
    pub fn is_routine(kind: &str) -> bool {
        matches!(kind, "checkpoint_complete" | "evaluated")
    }
}

/// Returns the position of the event that a full log drops, given their kinds, oldest first. Routine events in the older half go
/// first, so that they never push a fault out.
pub fn least_missed<'a>(kinds: impl ExactSizeIterator<Item = &'a str>) -> usize {
    let half = kinds.len() / 2;
    kinds.take(half).position(RunEvent::is_routine).unwrap_or(0)
}

// The work that a run would repeat if it lost its state in memory, and the checkpoints by time that bound it.

/// Time between the checkpoints of a group that placement by speed has left on one machine.
pub const ALONE_INTERVAL: Duration = Duration::from_secs(60);
/// Between two of those, a group trains at least this many times as long as one holds it up.
const WORK_PER_STALL: u32 = 50;

/// The steps that only exist in memory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkAtRisk {
    /// Steps since the newest checkpoint.
    pub steps: u64,
    /// The estimated time to repeat them.
    #[serde(with = "crate::seconds")]
    pub duration: Duration,
    /// Whether they survive the loss of any one machine.
    pub is_replicated: bool,
    /// Present if one machine trains alone, so that no other has the state or verifies steps.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub only_machine: Option<MachineName>,
}

/// Returns the time between the checkpoints of a group that is left on one machine, if each holds it up for `stall`.
pub fn alone_interval(stall: Duration) -> Duration {
    ALONE_INTERVAL.max(stall.saturating_mul(WORK_PER_STALL))
}
