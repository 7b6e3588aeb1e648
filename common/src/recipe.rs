//! A recipe: everything that decides the result of a run, and how the run is operated.
//!
//! [`Recipe`] has a field for each [key](keys) that users type, and runs store it with these keys. [`decide()`] makes the recipe of a new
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
mod catalogue;
mod decide;
mod diagnostics;
mod distillation;
mod draft;
mod duration;
mod error;
mod gpu_speed;
mod images;
mod input_file;
mod inputs;
mod judging_cost;
mod layers;
mod linear_head;
mod loss_function;
mod loss_options;
mod method;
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
mod training;
mod validate;
mod views;
mod warm_start;
mod written;

use std::time::Duration;

use derive_more::Display;
use serde::{Deserialize, Serialize};

use crate::ids::Step;
use crate::network::Model;
use crate::recipe::sampler::{DistributedSampler, ViewCycle};
use crate::recipe::schedule::{LearningRateSchedule, Schedule, Stretch};
pub use augment::{Augment, Windows};
pub use baseline::{USUAL_PIXELS, suited_pixels, weights_pixels};
pub use catalogue::{SECTIONS, key};
pub use decide::decide;
pub use diagnostics::key_of_option;
pub use distillation::{Distillation, Framing, TeacherCost, TeacherFacts, TeacherView};
pub use error::RecipeError;
pub use facts::Facts;
pub use images::{Auto, Bands, ImageRules, RangeSetting, ValueRange, ValueRanges};
pub use input_file::InputFile;
pub use inputs::{Inputs, WeightsOrigin};
pub use layers::MAX_FILE;
pub use linear_head::{GridHead, LinearHead};
pub use loss_function::{LossArgument, LossFunction, LossNode, LossTensor, WholeRanks};
pub use method::{LossKind, LossSees, Method, StudentNormKind, SynchronisedNorms, TeacherNormKind};
pub use request::{Base, Request};
pub use resolve::{load, resolve, resolve_with_origins};
pub use resolved::{ResolvedEntry, ResolvedRecipe, ValueOrigin};
pub use resume::resume;
pub use rules::method::suits_self_distillation;
pub use run_config::{AnnotationOptions, EncoderKind, KnnSettings};
pub use run_config::{
    EvaluationMode, LEAST_COMPARED, LedgerDetail, MAX_SKIPPED_STEPS, MixedArithmetic, OnCollapse,
    OnNotFinite, REPLACED_LIMIT, RunConfig, USUAL_FOLDS,
};
pub use stored::stored_keys;
pub use training::{
    CpuKernels, Dtype, InitialBlocks, InitialFilters, Length, OptimizerKind, Reduction, TeacherStatistics,
    Training, WeightDecayOn,
};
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
    #[serde(default, skip_serializing_if = "is_default")]
    pub inputs: Inputs,
}

/// The published ResNet-50.
impl Default for Recipe {
    fn default() -> Self {
        Self {
            name: String::new(),
            base: None,
            model: training::network::defaults(),
            training: Training::default(),
            augment: Augment::default(),
            images: ImageRules::default(),
            measured: ValueRanges::default(),
            history: None,
            run: RunConfig::default(),
            inputs: Inputs::default(),
        }
    }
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
            None => self.training.loss,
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
        let total_steps = training.length.in_steps(steps_per_epoch);
        let warmup_steps = match training.lr_schedule {
            LearningRateSchedule::WarmupCosine => training.warmup_steps(steps_per_epoch),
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
            final_share: training.final_lr_share,
            milestones: training.milestones.iter().map(in_steps).collect(),
            parameter_momentum: training.parameter_momentum,
            final_parameter_momentum: training.final_parameter_momentum,
            statistics_momentum: training.statistics_momentum,
            stretching: None,
        };
        Ok(TrainingPlan { sampler, schedule })
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

#[cfg(test)]
mod tests;
