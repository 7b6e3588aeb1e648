//! The keys outside tables: networks, length, loss, optimizer and teacher.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize, Serializer};

use super::keys::{Key, keys};
use super::method::LossKind;
use super::schedule::LearningRateSchedule;
use super::{
    Distillation, LinearHead, LossSees, Method, Recipe, StudentNormKind, TeacherNormKind, ViewKinds,
    WarmStart, key,
};
use crate::network::ProjectorKind;

pub(super) mod network {
    use super::keys;
    use crate::network::{Arch, BackboneSummary, Model, ProjectorKind, Stem};

    keys! {
        impl Model = "" in model {
            /// The encoder: resnet18 to resnet152, mobilenet_v3_large, mobilenet_v3_small, vit_tiny to vit_large, convnext_atto to
            /// convnext_large, also as convnextv2.
            arch: Arch = Arch::Resnet50 => OF_STATE, in_head: Given;
            /// Channels after a ResNet's stem; fewer for small machines; for a MobileNet, 64 times its width multiplier.
            channels: u32 = 64 => OF_STATE, bounds: 1.0..=1024.0, in_head: Given;
            /// Of a ResNet; "imagenet": 7×7 convolution and pooling; "small": 3×3 without pooling, for small images.
            stem: Stem = Stem::Imagenet => OF_STATE, in_head: Given;
            /// Hidden width of projector and predictor.
            hidden_dim: u32 = 4096 => OF_STATE, bounds: 1.0..=65_536.0, in_head: Unused;
            /// Output width of projector and predictor.
            low_dim: u32 = 256 => OF_STATE, bounds: 1.0..=65_536.0, in_head: Unused;
            /// Linear layers of the projector.
            projector_layers: u32 = 2 => OF_STATE, bounds: 2.0..=3.0, in_head: Unused;
            /// "byol": BatchNorm and ReLU after each hidden layer of the projector; "simclr": BatchNorm after its last layer too;
            /// "dino": GELU, and no BatchNorm.
            projector_kind: ProjectorKind = ProjectorKind::Byol => OF_STATE, in_head: Unused;
            /// Describes the network of a backbone file. --init fills it in, and sets arch = "backbone".
            backbone: Option<Box<BackboneSummary>> = None => OF_STATE, effect: Effect::Nothing, in_head: Given;
        }
    }
}

/// Two keys set the one field [`Training::length`].
#[expect(non_upper_case_globals, reason = "the names are those that users type")]
pub(super) mod length {
    use super::Length;
    use crate::recipe::keys::{Field, Key, OF_SCHEDULE};

    pub const epochs: &Field<u64> = &Field {
        key: Key {
            name: "epochs",
            help: "Length of the run.",
            bounds: 1.0..=1e6,
            ..OF_SCHEDULE
        },
        get: |recipe| match &recipe.training.length {
            Length::Epochs(n) => Some(n),
            Length::Steps(_) => None,
        },
        set: |recipe, n| recipe.training.length = Length::Epochs(n),
    };

    pub const steps: &Field<u64> = &Field {
        key: Key {
            name: "steps",
            help: "Sets the length in steps instead.",
            bounds: 1.0..=1e9,
            ..OF_SCHEDULE
        },
        get: |recipe| match &recipe.training.length {
            Length::Steps(n) => Some(n),
            Length::Epochs(_) => None,
        },
        set: |recipe, n| recipe.training.length = Length::Steps(n),
    };
}

keys! {
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    pub struct Training = "" in training {
        /// Number of ranks; --world takes precedence.
        world: u32 = 8 => OF_STATE, bounds: 1.0..=65_536.0;
        /// Images per step, over all ranks; a multiple of `world`, with at least 2 images per rank.
        batch: u32 = 1024 => OF_STATE;
        /// Side length of a large view.
        pixels: u32 = 224 => OF_METHOD, bounds: PIXELS, in_head: Given;
        /// Stochastic depth of a ViT or ConvNeXt student: the probability of dropping a branch rises from 0 in the first block to this
        /// in the last.
        drop_path: f64 = 0.0 => OF_METHOD, bounds: 0.0..=0.9;
        /// Share of each view's patches that a ViT student does not see, at the start and at the end of the run; linear in between.
        drop_tokens: [f64; 2] = [0.0; 2] => OF_METHOD, bounds: 0.0..=0.9;
        /// float32, float64; bfloat16 or float16 for mixed precision.
        dtype: Dtype = Dtype::Float32 => OF_METHOD, effect: Effect::Arithmetic, continued: Renewed;
        /// float16 only: the first factor on the loss; an overflow halves it, and the step is computed again.
        initial_loss_scale: u64 = 65_536 => OF_STATE, bounds: 1.0..=1e12, effect: Effect::Rounding, acts_once: true,
            idle: |it| key::dtype.when(it.training.dtype != Dtype::Float16);

        /// Epochs of linear warm-up, such as 10 or 0.5; at most `epochs`.
        #[serde(serialize_with = "whole_if_possible")]
        warmup_epochs: f64 = 10.0 => OF_SCHEDULE, bounds: 0.0..=1e9,
            idle: |it| key::lr_schedule.when(it.training.lr_schedule != LearningRateSchedule::WarmupCosine);
        /// warmup_cosine, cosine, multistep (×0.1 at each of `milestones`).
        lr_schedule: LearningRateSchedule = LearningRateSchedule::WarmupCosine => OF_SCHEDULE;
        /// Epochs at which the multistep schedule drops, in ascending order.
        milestones: Vec<u64> = Vec::new() => OF_SCHEDULE,
            idle: |it| key::lr_schedule.when(it.training.lr_schedule != LearningRateSchedule::Multistep);
        /// Peak learning rate for a batch of 256; scaled by batch / 256.
        lr256: f64 = 0.05 => OF_SCHEDULE, bounds: 0.0..=1e6;
        /// The learning rate at the end of a cosine schedule, as a share of the peak.
        final_lr_share: f64 = 0.0 => OF_SCHEDULE, bounds: SHARE,
            idle: |it| key::lr_schedule.when(it.training.lr_schedule == LearningRateSchedule::Multistep);
        /// LARS and LARC only: the learning rate of biases and norms, as a share of the usual one.
        vector_lr_share: f64 = 1.0 => OF_METHOD, bounds: 0.0..=100.0, continued: WithOptimizer, idle: without_trust;
        /// The projector's learning rate, as a share of that of the predictor; 0 keeps its random weights.
        projector_lr_share: f64 = 1.0 => OF_METHOD, bounds: 0.0..=100.0, in_head: Unused;

        /// The method, which --loss sets too. "function" and "function_student" are a loss of your own, with and without a momentum
        /// teacher. "distance" is momentum2_teacher or byol, as teacher_norm says.
        loss: Method = Method::Momentum2Teacher => OF_METHOD;
        /// A file of m2t.save_loss. A run stores the program of its loss here.
        #[serde(default, skip_serializing_if = "String::is_empty")]
        loss_function: String = String::new() => OF_METHOD, idle: without_program;
        /// The options of that loss, or of a method by name, such as loss_options.n_prototypes.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        loss_options: BTreeMap<String, serde_json::Number> = BTreeMap::new() => OF_METHOD, idle: without_program;
        /// The images that InfoNCE or a loss function compares: "batch", all of the step; "rank", only one rank's, which needs no
        /// exchange.
        loss_sees: LossSees = LossSees::Batch => OF_METHOD, idle: |it| key::loss.when(it.method().kind() == LossKind::Distance);
        /// Of infonce and infonce_student. For a loss with an option of this name, it sets loss_options.temperature.
        temperature: f64 = 0.2 => OF_METHOD, bounds: 1e-3..=1e3, idle: |it| key::loss.when(it.method().kind() != LossKind::InfoNce);

        /// sgd; lars; larc, which is the LARS of lightly and apex; adamw, muon (the last two need a far lower rate, such as lr256 = 0.003).
        optimizer: OptimizerKind = OptimizerKind::Sgd => OF_METHOD;
        /// Momentum of the optimizer; β₁ of AdamW; with Muon, both.
        momentum: f64 = 0.9 => OF_METHOD, bounds: SHARE, continued: WithOptimizer;
        /// β₂ of AdamW.
        adam_beta2: f64 = 0.999 => OF_METHOD, bounds: 0.0..=0.999_999, idle: |it| key::optimizer.when(!it.training.optimizer.has_adamw());
        /// Weight decay of the optimizer.
        weight_decay: f64 = 1e-4 => OF_METHOD, bounds: SHARE, continued: WithOptimizer;
        /// Factor by which the weight decay grows over the run, along a cosine.
        weight_decay_growth: f64 = 1.0 => OF_METHOD, bounds: 0.0..=1e3, continued: WithOptimizer,
            idle: |it| key::weight_decay.when(it.training.weight_decay == 0.0);
        /// "weights": AdamW exempts norms, biases, tokens and positions; "matrices": every optimizer exempts the parameters with one
        /// dimension.
        weight_decay_on: WeightDecayOn = WeightDecayOn::All => OF_METHOD, idle: without_exemptions;
        /// Largest L2 norm of the gradient; 0: no clipping.
        clip_grad_norm: f64 = 0.0 => OF_METHOD, bounds: 0.0..=1e6;
        /// true: that limit applies to the gradient of each parameter, as in DINO, instead of to the whole.
        clip_each_parameter: bool = false => OF_METHOD, idle: |it| key::clip_grad_norm.when(it.training.clip_grad_norm == 0.0);
        /// LARS and LARC only.
        trust_coefficient: f64 = 0.001 => OF_METHOD, bounds: 0.0..=1e6, continued: WithOptimizer, idle: without_trust;

        /// Initial momentum of the teacher's parameters.
        parameter_momentum: f64 = 0.99 => OF_METHOD, bounds: SHARE, in_head: Unused;
        /// Value which that momentum reaches along a cosine; 1 as published.
        final_parameter_momentum: f64 = 1.0 => OF_METHOD, bounds: SHARE, in_head: Unused;
        /// Initial weight of the batch in the teacher's statistics, which falls to 0 along a cosine; 1 as published.
        statistics_momentum: f64 = 1.0 => OF_METHOD, bounds: SHARE, in_head: Unused,
            idle: |it| without_teacher_norms(it).or(key::teacher_norm.when(it.training.teacher_norm != TeacherNormKind::Momentum));
        /// The teacher's BatchNorm: "momentum" blends the batch's statistics with their history; "batch" takes the rank's alone, which
        /// is BYOL; "synchronised" takes those of all ranks.
        teacher_norm: TeacherNormKind = TeacherNormKind::Momentum => OF_METHOD, in_head: Unused, idle: without_teacher_norms;
        /// The student's BatchNorm: "batch" takes the statistics of each rank; "synchronised" takes those of all ranks, like PyTorch's
        /// SyncBatchNorm.
        student_norm: StudentNormKind = StudentNormKind::Batch => OF_METHOD, in_head: Unused, idle: without_norms;
        /// Running statistics: "global" for all ranks; "local" for each rank, as published.
        teacher_statistics: TeacherStatistics = TeacherStatistics::Global => OF_STATE;

        /// How gradients are summed: "exact" (8 bytes per parameter), "exact32" (4) and "exact16" (2, up to 128 ranks) are bit-identical
        /// in every placement, on CPUs and deterministic GPUs; "float" (4) is not; other GPUs take "exact32" for "exact", except in
        /// float64.
        reduction: Reduction = Reduction::Exact => OF_METHOD, effect: Effect::Rounding, continued: Renewed;
        /// "m2t2": m2t's own convolutions, attention and GELU on CPUs; "libtorch": slower, and rounds differently; may change when a run
        /// is resumed.
        cpu_kernels: CpuKernels = CpuKernels::M2t2 => OF_OPERATION, effect: Effect::Rounding;
        /// CPU threads of each trainer; affects rounding, and so the result.
        threads_per_device: u32 = 1 => OF_METHOD, bounds: 1.0..=1024.0, effect: Effect::Rounding, continued: Renewed;
        /// Seed of initialisation, sample order and augmentation.
        seed: u64 = 0 => OF_STATE, effect: Effect::Seed;
        /// Images that no step trains on, spread evenly over the data set; they evaluate a run that has no held-out images.
        kept_out: u64 = 0 => OF_STATE, bounds: 0.0..=1e9;
        /// "random": as published; "identity": residual blocks that keep the size start as the identity; "dirac": the downsampling
        /// blocks of ResNet-18 and ResNet-34 also pass their input on.
        initial_blocks: InitialBlocks = InitialBlocks::Random => OF_STATE, acts_once: true;
        /// The first convolution; "random": as published; "cosine": DCT filters, with which short runs learn faster.
        initial_filters: InitialFilters = InitialFilters::Random => OF_STATE, acts_once: true;
    } and {
        #[serde(flatten)]
        length: Length = Length::Epochs(100);
        #[serde(flatten)]
        warm_start: WarmStart = WarmStart::default();
        views: ViewKinds = ViewKinds::default();
        /// If set, the run trains a linear head on a frozen encoder.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        linear: Option<LinearHead> = None;
        /// If set, the student learns the features of a frozen model.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        distill: Option<Distillation> = None;
    }
}

impl Training {
    /// Returns b = B / world, the images of a rank in a step. It is also the size of a BatchNorm group.
    pub fn batch_per_rank(&self) -> u32 {
        self.batch.checked_div(self.world).unwrap_or(0)
    }

    pub(super) fn warmup_steps(&self, steps_per_epoch: u64) -> u64 {
        (self.warmup_epochs * steps_per_epoch as f64).round() as u64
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

impl Length {
    pub fn in_steps(self, steps_per_epoch: u64) -> u64 {
        match self {
            Self::Epochs(epochs) => epochs.saturating_mul(steps_per_epoch),
            Self::Steps(steps) => steps,
        }
    }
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
    /// SGD with momentum.
    Sgd,
    /// Layer-wise adaptive rates, for large batches.
    Lars,
    /// SGD on gradients that are scaled as in LARS, for every parameter that decays.
    Larc,
    /// A rate for each weight, and decoupled weight decay.
    AdamW,
    /// Orthogonalised momentum for the encoder's matrices, and AdamW for the other parameters.
    Muon,
}

impl OptimizerKind {
    /// Returns the names of its buffers in a checkpoint. Each has the layout of the parameters, and starts with zeros.
    pub fn buffers(self) -> &'static [&'static str] {
        match self {
            Self::Sgd | Self::Lars | Self::Larc => &["momentum"],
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
    /// All parameters with more than one dimension. SGD, LARS and LARC follow only this value.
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

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum InitialFilters {
    /// Kaiming's initialisation, as published.
    #[default]
    Random,
    /// The lowest frequencies of the discrete cosine transform, in brightness and two colour differences.
    Cosine,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum InitialBlocks {
    /// Each adds a random function to its shortcut. As published.
    #[default]
    Random,
    /// Those that keep the size of their input pass it on unchanged: their last BatchNorm has the weight 0. The encoder
    /// begins as a shallow one, which learns sooner. The other blocks stay random, because their shortcuts alone would
    /// drop three positions of four.
    Identity,
    /// As `Identity`, and the downsampling blocks of ResNet-18 and ResNet-34 pass on a blurred copy of their input.
    Dirac,
}

fn without_program(recipe: &Recipe) -> Option<&'static Key> {
    key::loss.when(!recipe.method().has_program())
}

fn without_teacher_norms(recipe: &Recipe) -> Option<&'static Key> {
    let of_distillation = key::distill::digest.when(recipe.training.distill.is_some());
    let of_loss = key::loss.when(recipe.method().has_own_targets());
    of_distillation.or(of_loss).or(without_norms(recipe))
}

fn without_norms(recipe: &Recipe) -> Option<&'static Key> {
    let is_plain = recipe.model.projector_kind == ProjectorKind::Dino && !recipe.model.has_batch_norm();
    key::projector_kind.when(is_plain && !recipe.has_predictor())
}

fn without_exemptions(Recipe { training, .. }: &Recipe) -> Option<&'static Key> {
    key::optimizer
        .when(!training.optimizer.has_adamw() && training.weight_decay_on != WeightDecayOn::Matrices)
}

fn without_trust(Recipe { training, .. }: &Recipe) -> Option<&'static Key> {
    key::optimizer.when(!matches!(
        training.optimizer,
        OptimizerKind::Lars | OptimizerKind::Larc
    ))
}

/// Digests and stored recipes have a whole number of epochs without a point.
#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde asks so")]
fn whole_if_possible<S: Serializer>(number: &f64, serializer: S) -> Result<S::Ok, S::Error> {
    if number.fract() == 0.0 {
        serializer.serialize_i64(*number as i64)
    } else {
        serializer.serialize_f64(*number)
    }
}
