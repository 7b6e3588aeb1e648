//! A recipe: everything that decides the result of a run, and how the run is operated.
//!
//! [`Recipe`] has a field for each key that users type, and runs store it with these keys. [`decide()`] makes the recipe of a new
//! run from what the user asked for ([`Request`]) and what m2t found ([`Facts`]). [`resume()`] lays a request over a stored recipe.
//!
//! The digest of a recipe covers what can change the result ([`Model`], [`Training`], [`Augment`],
//! [`ImageRules`]), but not [`RunConfig`]. A resumed run may therefore write checkpoints more often, but cannot
//! train at another rate.

pub mod automatic;
pub mod calendar;
pub mod facts;
pub mod gpu_memory;
pub mod history;
pub mod keys;
pub mod presets;
pub mod published;
pub mod random;
pub mod resolve;
pub mod sampler;
pub mod schedule;
pub mod slice;
pub mod timeouts;

mod augment;
mod baseline;
mod branch;
mod decide;
mod diagnostics;
mod distillation;
mod draft;
mod duration;
mod error;
mod gpu_speed;
mod idle;
mod images;
mod input_file;
mod judging_cost;
mod layers;
mod linear_head;
mod loss_function;
mod loss_options;
mod method;
mod named_losses;
mod origin;
mod public;
mod request;
mod resolved;
mod resume;
mod rules;
mod run_config;
mod state_size;
mod stored;
mod suggestion;
mod toml_reader;
mod validate;
mod views;
mod warm_start;
mod written;

use std::collections::BTreeMap;
use std::time::Duration;

use derive_more::Display;
use serde::{Deserialize, Serialize};

use crate::ids::Step;
use crate::network::Model;
use crate::recipe::sampler::{DistributedSampler, ViewCycle};
use crate::recipe::schedule::{LearningRateSchedule, Schedule, Stretch};
pub use augment::{Augment, AugmentOn, Windows};
pub use baseline::{USUAL_PIXELS, suited_pixels, weights_pixels};
pub use decide::decide;
pub use diagnostics::key_of_option;
pub use distillation::{Distillation, Framing, TeacherCost, TeacherFacts, TeacherView};
pub use error::RecipeError;
pub use facts::Facts;
pub use images::{Auto, Bands, ImageRules, RangeSetting, ValueRange, ValueRanges};
pub use input_file::InputFile;
pub use layers::MAX_FILE;
pub use linear_head::{GridHead, LinearHead};
pub use loss_function::{LossArgument, LossFunction, LossNode, LossTensor, WholeRanks};
pub use method::{Loss, LossSees, Method, TeacherNormKind};
pub use named_losses::NAMED_LOSSES;
pub use origin::WeightsOrigin;
pub use origin::{InitialBlocks, InitialFilters};
pub use request::{Base, Request};
pub use resolve::{load, resolve, resolve_with_origins};
pub use resolved::{Choice, ResolvedEntry, ResolvedRecipe, ValueOrigin};
pub use resume::resume;
pub use rules::method::{MOST_OF_ADAMW, suits_self_distillation};
pub use run_config::{AnnotationOptions, EncoderKind, KnnSettings};
pub use run_config::{
    EvaluationMode, LEAST_COMPARED, LedgerDetail, MAX_SKIPPED_STEPS, MixedArithmetic, OnCollapse,
    OnNotFinite, REPLACED_LIMIT, RunConfig, USUAL_FOLDS,
};
pub use stored::stored_keys;
pub use views::{View, ViewGroup, ViewKind, ViewKinds};
pub use warm_start::{EncoderStatistics, WarmStart};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct Recipe {
    /// Name of the preset, or stem of the experiment file's name.
    pub name: String,
    /// The preset below the user's keys; empty if there is none, and `None` if the run has not recorded it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub base: Option<String>,
    #[serde(flatten)]
    pub model: Model,
    #[serde(flatten)]
    pub training: Training,
    pub augment: Augment,
    pub images: ImageRules,
    /// What the ranges of `images` that are "auto" came to on the training images. Trainers fill them in, and
    /// checkpoints keep them. They follow from recipe and data, so the digest does not cover them.
    #[serde(default, skip_serializing_if = "ValueRanges::is_empty")]
    pub measured: ValueRanges,
    /// Absent until a run has taken the recipe. The digest does not cover it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<history::History>,
    pub run: RunConfig,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Dtype {
    Float32,
    Float64,
    /// Mixed precision: convolutions, linear layers and activations in bfloat16; state, statistics, loss and
    /// optimizer in float32.
    Bfloat16,
    /// The same with float16, whose narrow range needs a loss scale.
    Float16,
}

impl Dtype {
    /// Whether activations have 16 bits, and the state 32.
    pub fn is_mixed(self) -> bool {
        matches!(self, Self::Bfloat16 | Self::Float16)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OptimizerKind {
    /// SGD with momentum, and weight decay on every parameter.
    Sgd,
    /// Layer-wise adaptive rates, for large batches.
    Lars,
    /// A rate for each weight, and decoupled weight decay.
    AdamW,
    /// Orthogonalised momentum for the encoder's matrices, and AdamW for the other parameters.
    Muon,
}

impl OptimizerKind {
    /// Returns the names of its buffers in a checkpoint. Each has the layout of the parameters, and starts with zeros.
    pub fn buffers(self) -> &'static [&'static str] {
        match self {
            Self::Sgd | Self::Lars => &["momentum"],
            Self::AdamW | Self::Muon => &["momentum", "momentum.square"],
        }
    }

    /// Whether it takes the keys of AdamW, and learning rates like its own.
    pub fn has_adamw(self) -> bool {
        matches!(self, Self::AdamW | Self::Muon)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WeightDecayOn {
    #[default]
    All,
    /// The weights of convolutions and linear layers, but not norms, biases, tokens and positions.
    Weights,
    /// All parameters with more than one dimension. LARS follows only this value.
    Matrices,
}

/// The images that the teacher's running statistics cover.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TeacherStatistics {
    /// All ranks' images: one set of statistics.
    Global,
    /// Each rank's own images, as published on torch 1.5: one set of statistics per rank.
    Local,
}

/// How values are summed over ranks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Reduction {
    /// In 64-bit integers with a common scale: bit-identical in every placement and order.
    Exact,
    /// The same with gradients in 32 bits, which is as accurate as float32.
    Exact32,
    /// The same with gradients in 16 bits, which is as accurate as bfloat16.
    Exact16,
    /// In floating point, which is bit-identical only within one placement.
    Float,
}

impl Reduction {
    /// The most ranks of [`Self::Exact16`]. Each doubling of them costs a bit of precision.
    pub const MOST_RANKS_IN_16_BITS: u32 = 128;

    /// Whether gradients are summed as integers of fewer than 64 bits.
    pub fn is_narrow(self) -> bool {
        matches!(self, Self::Exact32 | Self::Exact16)
    }
}

/// All compute the same function, and round differently.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CpuKernels {
    /// The convolutions and activations are libtorch's.
    Libtorch,
    /// m2t's own convolutions, among them Winograd's, and its own norms, attention, GELU and patch embedding.
    #[default]
    M2t2,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Training {
    /// Number of ranks.
    pub world: u32,
    /// B, the images of a step over all ranks.
    pub batch: u32,
    /// Side length of a large view in pixels.
    pub pixels: u32,
    /// The kinds of views.
    pub views: ViewKinds,
    /// The probability that the student drops a residual branch of its last block.
    pub drop_path: f64,
    /// The share of a view's patches that a ViT student drops, at the start and at the end of the run.
    pub drop_tokens: [f64; 2],
    /// Type of parameters and activations.
    pub dtype: Dtype,
    /// The factor on the loss of a float16 run's first step.
    pub initial_loss_scale: u64,
    /// Length of the run.
    #[serde(flatten)]
    pub length: Length,
    /// Epochs of linear warm-up.
    pub warmup_epochs: u64,
    /// Shape of the learning rate over the run.
    pub lr_schedule: LearningRateSchedule,
    /// Epochs at which the multistep schedule drops.
    pub milestones: Vec<u64>,
    /// Peak learning rate for a batch of 256 images; scaled by B / 256.
    pub lr256: f64,
    /// The projector's learning rate, as a share of that of the predictor.
    pub projector_lr_share: f64,
    /// What the student minimises.
    pub loss: Loss,
    /// The text of a [`LossFunction`], or nothing.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub loss_function: String,
    /// The values of that function's numbers.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub loss_options: BTreeMap<String, serde_json::Number>,
    /// The images of one call of the loss.
    pub loss_sees: LossSees,
    /// τ, by which InfoNCE divides the cosines.
    pub temperature: f64,
    /// The student's optimizer.
    pub optimizer: OptimizerKind,
    /// Momentum of the optimizer.
    pub momentum: f64,
    /// β₂ of AdamW.
    pub adam_beta2: f64,
    /// Weight decay of the optimizer.
    pub weight_decay: f64,
    /// The parameters that the optimizer decays.
    pub weight_decay_on: WeightDecayOn,
    /// The largest L2 norm of the whole gradient; 0 for no limit.
    pub clip_grad_norm: f64,
    /// η of LARS.
    pub trust_coefficient: f64,
    /// m₀, the initial momentum of the teacher's parameters.
    pub parameter_momentum: f64,
    /// m(T), which that momentum reaches along half a cosine.
    pub final_parameter_momentum: f64,
    /// α₀, the initial weight of the batch in the teacher's statistics.
    pub statistics_momentum: f64,
    /// The statistics by which the teacher normalises.
    pub teacher_norm: TeacherNormKind,
    /// The images that the teacher's running statistics cover.
    pub teacher_statistics: TeacherStatistics,
    /// How values are summed over ranks.
    pub reduction: Reduction,
    /// If set, the run trains a linear head on a frozen encoder.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub linear: Option<LinearHead>,
    /// If set, the student learns the features of a frozen model.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub distill: Option<Distillation>,
    /// Has no effect.
    pub augment_on: AugmentOn,
    /// Whose code computes the encoder on a CPU.
    pub cpu_kernels: CpuKernels,
    /// CPU threads of each trainer. They affect rounding, and so the result.
    pub threads_per_device: u32,
    /// Seed of initialisation, sample order and augmentation.
    pub seed: u64,
    /// Images of the data set that no step trains on, so that they can judge the run.
    pub kept_out: u64,
    /// How the residual blocks of a random encoder begin.
    pub initial_blocks: InitialBlocks,
    /// How its first convolution begins.
    pub initial_filters: InitialFilters,
    /// How an encoder that was trained before is treated.
    #[serde(flatten)]
    pub warm_start: WarmStart,
}

impl Training {
    /// Returns b = B / world, the images of a rank in a step. It is also the size of a BatchNorm group.
    pub fn batch_per_rank(&self) -> u32 {
        self.batch.checked_div(self.world).unwrap_or(0)
    }

    pub fn drops_tokens(&self) -> bool {
        self.drop_tokens.iter().any(|rate| *rate > 0.0)
    }

    /// Returns the share of its tokens that the student drops, over the whole run.
    pub fn mean_dropped_share(&self) -> f64 {
        let [first, last] = self.drop_tokens;
        first.midpoint(last)
    }

    /// Whether the student drops tokens or branches, so that the shapes of its passes vary.
    pub fn drops_anything(&self) -> bool {
        self.drops_tokens() || self.drop_path > 0.0
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Length {
    Epochs(u64),
    Steps(u64),
}

/// Parses a duration such as "250ms", "10s", "5m" or "1h". The error is a sentence for people.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    duration::parse(text)
        .ok_or_else(|| format!("{text:?} is not a duration; write it like 250ms, 10s, 1h30m or 2d"))
}

/// BLAKE3 of the parts of a recipe that decide the result, in hex.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Display, Debug)]
#[serde(transparent)]
pub struct RecipeDigest(pub String);

/// Why a recipe and a data set do not fit together.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum PlanError {
    #[error(
        "the data set has {n_samples} images, fewer than one global batch of {batch}; choose a smaller batch with --set batch=N, or give more data"
    )]
    NoFullBatch { n_samples: u64, batch: u64 },
    #[error("`kept_out` leaves less than one global batch of the {0} images; lower it")]
    TooManyKeptOut(u64),
    #[error(
        "the warm-up of {warmup_steps} steps is longer than the run of {total_steps} steps; lower `warmup_epochs` or train longer"
    )]
    WarmupTooLong { warmup_steps: u64, total_steps: u64 },
}

/// All numbers of a run that follow from its recipe and the size of its data set.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TrainingPlan {
    #[serde(rename = "shards")]
    pub sampler: DistributedSampler,
    pub schedule: Schedule,
}

impl TrainingPlan {
    /// See [`Schedule::stretched`].
    #[must_use]
    pub fn stretched(&self, stretches: &[Stretch]) -> Self {
        Self {
            sampler: self.sampler,
            schedule: self.schedule.stretched(stretches),
        }
    }
}

impl Recipe {
    /// Whether it is a distillation with a loss on patches.
    pub fn has_patch_loss(&self) -> bool {
        self.training
            .distill
            .as_ref()
            .is_some_and(Distillation::has_patches)
    }

    /// Returns whether the whole states of all devices are compared at `step`. With local teacher statistics
    /// they never are, because these differ by design.
    pub fn is_desync_check(&self, step: Step) -> bool {
        // The comparison costs little, so a run without verified steps has it too.
        let every = match self.run.verify_every {
            0 => 500,
            every => every,
        };
        let is_whole = self.training.teacher_statistics == TeacherStatistics::Global;
        is_whole && step.0 > 0 && step.0.is_multiple_of(every)
    }

    /// Whether the run trains an online probe if it finds labelled held-out images. A linear evaluation needs none.
    pub fn has_online_probe(&self) -> bool {
        self.run.online_probe && self.training.linear.is_none()
    }

    /// Returns the ranges by which the run scales values of more than 8 bits, as far as they are known.
    pub fn value_ranges(&self) -> ValueRanges {
        self.images.fixed_ranges().or(self.measured)
    }

    pub fn method(&self) -> Method {
        match self.training.distill {
            Some(_) => Method::Distillation,
            None => Method::of(self.training.loss, self.training.teacher_norm),
        }
    }

    /// Names the encoder that the run yields. Only a method with a momentum teacher calls it "teacher".
    pub fn result_name(&self) -> &'static str {
        match self.method() {
            Method::Distillation => "distilled encoder",
            method if method.has_momentum_teacher() => "teacher",
            _ => "encoder",
        }
    }

    pub fn view_cycle(&self) -> ViewCycle {
        ViewCycle(self.training.linear.as_ref().map_or(0, |linear| linear.draws))
    }

    /// Returns B, the images of a step over all ranks.
    pub fn global_batch(&self) -> u64 {
        self.training.batch.into()
    }

    /// Returns the `lr256` to try after a collapse or a divergence: a third, with two digits.
    pub fn lower_rate(&self) -> f64 {
        let third = self.training.lr256 / 3.0;
        format!("{third:.1e}").parse().unwrap_or(third)
    }

    /// Returns L = lr256 · B / 256, the learning rate at the end of the warm-up.
    pub fn peak_learning_rate(&self) -> f64 {
        self.training.lr256 * self.global_batch() as f64 / 256.0
    }

    /// Plans a run on `n_samples` images. The arithmetic saturates, because recipe and `n_samples` may come
    /// from another program.
    pub fn plan(&self, n_samples: u64) -> Result<TrainingPlan, PlanError> {
        let training = &self.training;
        let sampler = DistributedSampler {
            seed: training.seed,
            n_samples,
            n_kept_out: training.kept_out,
            world: training.world,
            batch_per_rank: training.batch_per_rank(),
        };

        let steps_per_epoch = sampler.steps_per_epoch();
        if steps_per_epoch == 0 && n_samples >= sampler.global_batch() && training.kept_out > 0 {
            return Err(PlanError::TooManyKeptOut(n_samples));
        }
        if steps_per_epoch == 0 {
            return Err(PlanError::NoFullBatch {
                n_samples,
                batch: sampler.global_batch(),
            });
        }

        let in_steps = |epochs: &u64| epochs.saturating_mul(steps_per_epoch);
        let total_steps = match training.length {
            Length::Epochs(epochs) => in_steps(&epochs),
            Length::Steps(steps) => steps,
        };
        let warmup_steps = match training.lr_schedule {
            LearningRateSchedule::WarmupCosine => in_steps(&training.warmup_epochs),
            LearningRateSchedule::Cosine | LearningRateSchedule::Multistep => 0,
        };
        if warmup_steps > total_steps {
            return Err(PlanError::WarmupTooLong {
                warmup_steps,
                total_steps,
            });
        }

        let schedule = Schedule {
            total_steps,
            warmup_steps,
            shape: training.lr_schedule,
            peak_learning_rate: self.peak_learning_rate(),
            milestones: training.milestones.iter().map(in_steps).collect(),
            parameter_momentum: training.parameter_momentum,
            final_parameter_momentum: training.final_parameter_momentum,
            statistics_momentum: training.statistics_momentum,
            stretching: None,
        };
        Ok(TrainingPlan { sampler, schedule })
    }
}

#[cfg(test)]
mod tests;
