//! Events that devices report during training, such as committed steps and checkpoints.

use std::time::Duration;

use derive_more::Display;
use serde::{Deserialize, Deserializer, Serialize};

use crate::ids::{Rank, Step};
use crate::protocol::manifest::CheckpointName;
use crate::protocol::verification::{ArithmeticDifference, InputDifference, Mismatch, PassedCheck};
use crate::quality::Measures;
use crate::quality::evaluation::EvaluationLine;
use crate::recipe::sampler::Sample;

/// Most devices of a group that send the losses of all ranks.
pub const N_WITNESSES: usize = 16;

/// Reads a number. JSON has null for those that are not finite.
fn number_or_null<'de, D: Deserializer<'de>>(deserializer: D) -> Result<f64, D::Error> {
    let number = Option::deserialize(deserializer)?;
    Ok(number.unwrap_or(f64::NAN))
}

fn numbers_or_null<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<f64>, D::Error> {
    let numbers = Vec::<Option<f64>>::deserialize(deserializer)?;
    Ok(numbers.iter().map(|number| number.unwrap_or(f64::NAN)).collect())
}

/// How a step in float16 was scaled.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct LossScaling {
    /// The factor on the loss with which the gradient was finite.
    pub scale: f64,
    /// How often the gradient overflowed before, so that the step was computed again.
    pub n_repeats: u32,
}

/// One device's report of a committed step. All devices report the same losses and the same gradient norm.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct StepReport {
    /// Step of the state after the commit.
    pub step: Step,
    /// Mean over all images of the step; not a number if the step was skipped, as the next two fields.
    #[serde(deserialize_with = "number_or_null")]
    pub loss: f64,
    /// Mean over the images of each rank, in order of the ranks.
    #[serde(deserialize_with = "numbers_or_null")]
    pub loss_by_rank: Vec<f64>,
    /// L2 norm of the averaged gradient.
    #[serde(deserialize_with = "number_or_null")]
    pub gradient_norm: f64,
    /// Present in float16, unless the step was skipped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scaling: Option<LossScaling>,
    /// Time since the end of the previous step.
    #[serde(with = "crate::seconds")]
    pub duration: Duration,
    /// The part of `duration` in which the device waited for data.
    #[serde(with = "crate::seconds")]
    pub data_wait: Duration,
    /// The part of `duration` in which the device waited for the sums over all devices, if it was measured.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        with = "crate::seconds::optional"
    )]
    pub peer_wait: Option<Duration>,
    /// The part of `duration` in which the host waited for its GPU; absent on CPUs.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        with = "crate::seconds::optional"
    )]
    pub gpu_wait: Option<Duration>,
    /// Absent for a device without peers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exchange: Option<Exchange>,
    /// The slowest stage of the loader, if `data_wait` is more than [`DATA_WAIT_THRESHOLD`] of the step.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bottleneck: Option<LoaderStage>,
    /// Damaged files of this device's ranks, in batch order.
    pub replaced: Vec<ReplacedFile>,
    /// Hash of the whole state, in steps with a [comparison](crate::Recipe::is_desync_check) of all
    /// devices.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state_digest: Option<String>,
    /// Present if the step was verified.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check: Option<PassedCheck>,
    /// Samples of this device's ranks. Empty unless the recipe has `run.ledger = "full"`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub samples: Vec<RankSamples>,
    /// Measures of the state after the commit, if any are due.
    #[serde(default, skip_serializing_if = "Measures::is_empty")]
    pub measures: Measures,
    /// In the report of the run's first step: measures of the state before it.
    #[serde(default, skip_serializing_if = "Measures::is_empty")]
    pub initial_measures: Measures,
}

/// The sums of a step over all devices.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exchange {
    /// Size of the gradients and statistics, as they travel.
    pub n_bytes: u64,
    /// From the start of the last backward pass to the last sum.
    #[serde(with = "crate::seconds")]
    pub duration: Duration,
}

/// Data wait, as a share of the step, above which the loader's slowest stage is reported.
pub const DATA_WAIT_THRESHOLD: f64 = 0.01;

/// A stage of a device's data loader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Display)]
#[display(rename_all = "lowercase")]
#[serde(rename_all = "lowercase")]
pub enum LoaderStage {
    /// Finds and reads the file, at the speed of the storage.
    Read,
    /// Decodes the image.
    Decode,
    /// Makes the views of the image.
    Augment,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RankSamples {
    pub rank: Rank,
    /// Position of the first sample within the rank. In an elastic generation, several slices may each have a part of it.
    #[serde(default)]
    pub first: u32,
    /// In batch order.
    pub samples: Vec<Sample>,
}

/// A file that cannot be decoded, and the sample used instead.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplacedFile {
    /// The damaged sample. The augmentation still depends on its number.
    pub sample: Sample,
    /// The next sample that can be decoded.
    pub by: Sample,
    /// Path of the damaged file below the data folder.
    pub path: String,
    pub reason: String,
}

/// A checkpoint that is complete and verified on disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointReport {
    /// Name of its folder below `checkpoints/`.
    pub name: CheckpointName,
    /// Step of the state.
    pub step: Step,
    /// Digest of the whole state.
    pub state_digest: String,
    /// What the checkpoint cost.
    #[serde(default)]
    pub cost: CheckpointCost,
    /// Whether it was only written to go back to after a mismatch. `run.keep_checkpoints` does not count it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_fallback: bool,
}

/// Cost of a checkpoint; all zeros if unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointCost {
    /// How long training paused while the state was copied.
    #[serde(with = "crate::seconds")]
    pub stall: Duration,
    /// How long writing took in the background, up to the last fsync.
    #[serde(with = "crate::seconds")]
    pub writing: Duration,
    /// Size of the state's file in bytes.
    pub n_bytes: u64,
}

impl CheckpointCost {
    /// Returns the cost in words, or `None` if it is unknown.
    pub fn describe(self) -> Option<String> {
        if self == Self::default() {
            return None;
        }

        let milliseconds = self.stall.as_secs_f64() * 1e3;
        let megabytes = self.n_bytes as f64 / 1e6;
        let seconds = self.writing.as_secs_f64();
        Some(format!(
            "training paused for {milliseconds:.0} ms; {megabytes:.1} MB written in {seconds:.2} s"
        ))
    }
}

/// An event of one device in one generation. Only the group's first device reports rendezvous, checkpoints
/// and evaluations. Training continues after a failed checkpoint or evaluation. Each `reason` names cause and
/// remedy.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "news", rename_all = "snake_case")]
#[expect(clippy::large_enum_variant, reason = "nearly all reports are of steps")]
pub enum DeviceEvent {
    /// The trainer is on standby: started, in no group, without a state. Belongs to a generation only if the trainer
    /// has left that before it had a state.
    #[serde(rename = "warm")]
    Standby,
    Rendezvous {
        rendezvous: Rendezvous,
    },
    /// NCCL failed on this device while the group connected, and blames no peer. The device then leaves the group.
    NotConnected {
        reason: String,
    },
    /// In an elastic generation, a slice of this size, which is larger than a rank, does not fit into the device's memory. The
    /// device then leaves the group with its state.
    OutOfMemory {
        n_images: u32,
    },
    /// The state is loaded and the group is connected: the next step can begin.
    Ready {
        step: Step,
    },
    Stepped(StepReport),
    Checkpointed(CheckpointReport),
    /// The last checkpoint of a group is retried until it succeeds. Each failure is reported.
    CheckpointFailed {
        step: Step,
        reason: String,
    },
    /// The checkpoint is not written, because the disk is still busy with earlier ones.
    CheckpointLeftOut {
        step: Step,
    },
    /// The device waits for files that take long to read. Sent again when the list changes.
    SlowFiles {
        /// Paths below the data folder. Empty once all files were read.
        files: Vec<String>,
    },
    /// The device waits for data that cannot be read now, and tries again and again. Sent again when that changes.
    DataAway {
        /// Names a file and the error. `None` once the data can be read.
        reason: Option<String>,
    },
    /// The step was dropped, because its loss, gradient or statistics are not finite.
    NotFinite {
        step: Step,
        /// What is not finite, and for which images. Only from devices that host the ranks.
        reason: Option<String>,
        /// Whether training continues with the next step.
        is_skipped: bool,
    },
    /// Every device that learns of it sends it, before it leaves its group.
    Mismatch(Mismatch),
    InputsDiffer(InputDifference),
    ArithmeticDiffers(ArithmeticDifference),
    /// Sent repeatedly during an evaluation, because no step is committed meanwhile.
    Evaluating {
        step: Step,
        /// Rounds done, out of `of`.
        done: u64,
        of: u64,
    },
    /// Sent repeatedly while the frozen teacher of a distillation computes its features.
    Teaching(TeacherPass),
    /// The coordinator fills in epoch and generation.
    Evaluated {
        line: Box<EvaluationLine>,
    },
    EvaluationFailed {
        step: Step,
        reason: String,
    },
    /// The recipe asks for an online probe, but no device has images to test it on.
    NoOnlineProbe {
        reason: String,
    },
    /// The device is leaving its group and its GPU works, but NCCL's abort has not returned. The abort can wait for the machine's
    /// other trainers, so this one must outlive a neighbour that hangs.
    Aborting {
        reason: String,
    },
    /// The device left its group, keeps its state in memory and waits for the next generation.
    #[serde(rename = "held")]
    Quiesced {
        /// Step of the last commit.
        step: Step,
        /// Why the group broke, such as a lost peer. `None` if the coordinator asked the device to quiesce.
        broken: Option<String>,
    },
    /// All devices stopped after this step, which has a checkpoint.
    Stopped {
        step: Step,
    },
    /// The last step of the run is committed and has a checkpoint.
    Finished {
        step: Step,
        state_digest: String,
    },
    /// The device computes or loads. Sent at intervals, because deadlines count from the last progress. A
    /// device that waits for its peers makes none.
    Progress,
    /// The trainer exited, or cannot continue in this generation.
    Failed {
        reason: String,
    },
    /// The trainer cannot use its input, such as the recipe, the data or an encoder. Another attempt would
    /// end in the same way.
    Refused {
        reason: String,
    },
}

/// Where the devices of a generation connect to each other: an address and a secret for Gloo, the 128-byte unique id for
/// NCCL. Only trainers interpret it, and it is never logged.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[debug("Rendezvous(…)")]
#[serde(transparent)]
pub struct Rendezvous(pub Vec<u8>);

/// Progress of a frozen teacher's pass over the training images.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TeacherPass {
    /// Images whose features are computed.
    pub done: u64,
    /// Images whose features were missing.
    pub of: u64,
}
