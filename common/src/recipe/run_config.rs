//! How a run is operated: the keys of `[run]`. A resumed run may change them.

use std::path::PathBuf;
use std::time::Duration;

use derive_more::Display;
use serde::{Deserialize, Serialize};

use super::warm_start::is_default;
use super::{duration, presets};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LedgerDetail {
    /// Which generation did which steps. The samples follow from the plan.
    Brief,
    /// Also the samples of each rank and step, in `samples.jsonl`.
    Full,
}

/// On how many images the encoders are evaluated during the run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EvaluationMode {
    Off,
    /// A fixed sample, within [`RunConfig::light_training_images`] and [`RunConfig::light_held_out_images`].
    Light,
    Full,
}

/// Whether machines may compute with different instruction sets or GPU models.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MixedArithmetic {
    Refuse,
    /// The result then depends on which machine computed which rank.
    Allow,
}

/// What follows a step whose loss, gradient or statistics are not finite. The step never changes the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OnNotFinite {
    /// The run pauses, with a checkpoint of the step before.
    Pause,
    /// Training continues with the next step, after at most [`MAX_SKIPPED_STEPS`] in a row.
    Skip,
    /// The run stops, with a checkpoint of the step before.
    Stop,
}

/// What follows measures that show a collapse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OnCollapse {
    /// Training continues, and the run finishes.
    Warn,
    /// The run ends as a failure, with a checkpoint, once the collapse has lasted or the last step is done.
    Fail,
}

/// The fewest and the most loader threads that m2t chooses by itself.
const LEAST_LOADER_THREADS: usize = 2;
const MOST_LOADER_THREADS: usize = 32;

/// Default of `replaced_limit`.
pub const REPLACED_LIMIT: f64 = 0.001;

/// With fewer images, a tenth of them would be no neighbourhood.
pub const LEAST_COMPARED: u64 = 20;

/// The value that m2t gives `run.folds`.
pub const USUAL_FOLDS: u32 = 5;

/// After more steps in a row that are not finite, the run pauses.
pub const MAX_SKIPPED_STEPS: u32 = 10;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RunConfig {
    /// Steps between checkpoints within an epoch; 0: only at the ends of epochs.
    pub checkpoint_every: u64,
    /// Longest time between checkpoints; 0 for no limit.
    #[serde(with = "duration")]
    pub checkpoint_interval: Duration,
    /// Number of checkpoints to keep; at least 1.
    pub keep_checkpoints: u32,
    /// Epochs between the checkpoints that are kept in addition; 0 for none.
    pub keep_every: u64,
    /// Decoding threads of each trainer; 0 leaves them to its machine. See [`Self::n_loader_threads`].
    pub loader_threads: u32,
    /// Batches to load in advance.
    pub loader_ahead: u32,
    /// Time to read a file before the read is repeated.
    #[serde(with = "duration")]
    pub read_timeout: Duration,
    /// How long a group waits for data that cannot be read, before the run pauses.
    #[serde(with = "duration")]
    pub data_wait: Duration,
    /// What follows a machine with other instructions or GPUs than those that trained before.
    pub mixed_arithmetic: MixedArithmetic,
    /// Whether each generation may split the batch by the speed of its devices, instead of into ranks.
    pub elastic: bool,
    /// Whether GPUs keep to algorithms that repeat their bits.
    pub deterministic: bool,
    /// Whether convolutions on GPUs may round float32 to TF32. See [`Self::uses_tf32`].
    pub tf32: bool,
    /// Whether GPUs may use m2t's own kernels for normalisations and gradient sums.
    pub fused_norms: bool,
    /// What follows a step that is not finite. Only `skip` can change the result.
    pub on_not_finite: OnNotFinite,
    /// What follows measures that show a collapse or a divergence.
    pub on_collapse: OnCollapse,
    /// How long a pause or a wait lasts that no operator asked for, before the run fails; 0 for no limit.
    #[serde(with = "duration")]
    pub pause_limit: Duration,
    /// Share of the data set's files that may be damaged and replaced, 0 to 1. Above it, the run stops.
    pub replaced_limit: f64,
    /// Trainer failures of a device within `restart_window`. After more, its machine is excluded.
    pub restarts: u32,
    /// Period in which trainer failures are counted.
    #[serde(with = "duration")]
    pub restart_window: Duration,
    /// Steps between those that a second device computes again; 0 for none. See also [`crate::Recipe::is_desync_check`].
    pub verify_every: u64,
    /// How much the ledger records.
    pub ledger: LedgerDetail,
    /// On how many images the encoders are evaluated.
    pub evaluate: EvaluationMode,
    /// Epochs between evaluations. The last step is always followed by one.
    pub evaluate_every: u64,
    /// Whether a linear head learns from the features of each step. See [`crate::Recipe::has_online_probe`].
    pub online_probe: bool,
    /// Epochs between its tests, unless the run has other evaluations.
    pub online_probe_every: u64,
    /// Held-out images, a folder per class. Relative to each machine's data folder.
    pub evaluate_on: PathBuf,
    /// Folds of a cross-validation over all labelled images; 0 for none.
    pub folds: u32,
    /// Whether evaluations count duplicates like other images.
    pub keep_duplicates: bool,
    /// Whether the feature map is evaluated on masks or boxes, whatever `evaluate` says.
    pub evaluate_masks: bool,
    /// Where the masks or boxes are; empty if their names show it.
    pub annotations: Vec<PathBuf>,
    /// Classes whose pixels count for nothing.
    pub ignore_classes: Vec<String>,
    /// Whether the values of masks number objects.
    pub instance_masks: bool,
    /// Whether an image whose annotation has no object is unlabelled.
    pub skip_empty: bool,
    /// Training images that look like masks, and that the user has accepted. The verdict mentions them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub images_like_masks: u64,
    /// Whether the student is evaluated beside the teacher.
    pub evaluate_student: bool,
    /// The most training images of a light evaluation.
    pub light_training_images: u64,
    /// The most held-out images of a light evaluation.
    pub light_held_out_images: u64,
    /// The image size that the run's pretrained weights were made for; 0 if it has none.
    #[serde(default, skip_serializing_if = "is_default")]
    pub weights_pixels: u32,
    /// Whether the weights of `--init` are random, so that the run gets a recipe for training from scratch.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) random_weights: bool,
    /// Whether the frozen teacher is the model of `--init`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) self_distillation: bool,
    /// Whether the run continues an earlier one, with its heads and its method.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) continuation: bool,
    /// Training images whose features are measured; below 8: none.
    pub measured_images: u32,
    /// Unseen images on which a distillation is compared with its teacher; below [`LEAST_COMPARED`]: none.
    pub compared_images: u32,
    /// Epochs between measurements; with 0, the [calendar](super::calendar) spreads them over the run.
    pub measure_every: u64,
    /// Number of neighbours that vote.
    pub knn_k: u32,
    /// T: a neighbour's weight is exp(cosine / T).
    pub knn_temperature: f64,
    /// For a linear evaluation: folder of the checkpoint with the encoder, on every machine.
    #[serde(default, skip_serializing_if = "is_default")]
    pub encoder: PathBuf,
    /// Whether that checkpoint was chosen as its run's best.
    #[serde(default, skip_serializing_if = "is_default")]
    pub best_encoder: bool,
    /// The file with the tensors that the loss begins with, if its text lacks any.
    #[serde(default, skip_serializing_if = "is_default")]
    pub loss_source: PathBuf,
    /// For a distillation: the value of `--distill`. The coordinator reads it again only if the run's copy is lost.
    #[serde(default, skip_serializing_if = "is_default")]
    pub distill_source: String,
    /// The licence of that teacher, if its model card states one.
    #[serde(default, skip_serializing_if = "is_default")]
    pub distill_licence: String,
    /// Multiply-adds with which that teacher embeds one image.
    #[serde(default, skip_serializing_if = "is_default")]
    pub distill_multiply_adds: f64,
    /// Silence after which a machine counts as lost. All other timeouts derive from it.
    #[serde(with = "duration")]
    pub heartbeat_timeout: Duration,
}

/// What the user has said about the masks or boxes of a data set, where m2t would otherwise guess.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnnotationOptions {
    /// Folders, archives, files, or patterns with `*`. Absolute, or relative to the data. If there are none, names decide.
    pub paths: Vec<PathBuf>,
    /// The names of the classes whose pixels count for nothing.
    pub ignore_classes: Vec<String>,
    /// Whether the values of masks number objects.
    pub instance_masks: bool,
    /// Whether an image whose annotation has no object is unlabelled.
    pub skip_empty: bool,
}

impl AnnotationOptions {
    pub fn are_given(&self) -> bool {
        *self != Self::default()
    }

    /// Takes from `other` what the user has not said. Its paths do not count.
    pub fn complete(&mut self, other: &Self) {
        if self.ignore_classes.is_empty() {
            self.ignore_classes.clone_from(&other.ignore_classes);
        }
        self.instance_masks |= other.instance_masks;
        self.skip_empty |= other.skip_empty;
    }

    /// Returns the paths of the annotations that belong to `data`.
    pub fn paths_at(&self, data: &std::path::Path) -> Vec<PathBuf> {
        self.paths.iter().map(|path| resolve(data, path)).collect()
    }
}

impl RunConfig {
    /// The most masks to which a probe is fitted, and the most on which a run evaluates it.
    pub const MOST_MASKS: [u64; 2] = [100, 250];

    /// Whether the run evaluates anything.
    pub fn evaluates(&self) -> bool {
        self.evaluate != EvaluationMode::Off || self.evaluate_masks
    }

    /// Whether `keep_every` keeps the checkpoint of `step`.
    pub fn keeps_epoch_at(&self, step: crate::Step, steps_per_epoch: u64) -> bool {
        step.0 > 0
            && step
                .0
                .is_multiple_of(self.keep_every.saturating_mul(steps_per_epoch))
    }

    /// Returns the held-out images that the user has named for the training images in `root`, if any.
    pub fn named_held_out(&self, root: &std::path::Path) -> Option<PathBuf> {
        let named = self.evaluate_on.to_string_lossy();
        if self.evaluates_within_data() || presets::defaults()["run"]["evaluate_on"].as_str() == Some(&*named)
        {
            return None;
        }
        Some(resolve(root, &self.evaluate_on))
    }

    pub fn annotation_options(&self) -> AnnotationOptions {
        AnnotationOptions {
            paths: self.annotations.clone(),
            ignore_classes: self.ignore_classes.clone(),
            instance_masks: self.instance_masks,
            skip_empty: self.skip_empty,
        }
    }

    /// Whether a device computes the same bits each time.
    pub fn repeats_bits(&self, is_gpu: bool) -> bool {
        self.deterministic || !is_gpu
    }

    pub fn uses_tf32(&self) -> bool {
        self.tf32 && !self.deterministic
    }

    pub fn n_loader_threads(&self) -> u32 {
        match self.loader_threads {
            0 => LEAST_LOADER_THREADS as u32,
            given => given,
        }
    }

    /// Gives open loader threads the cores that a machine has for each GPU. One of them is left to drive the GPU.
    pub fn fit_to_gpus(&mut self, n_gpus: usize, n_cores: usize) {
        if self.loader_threads == 0 {
            let spare = (n_cores / n_gpus.max(1)).saturating_sub(1);
            self.loader_threads = spare.clamp(LEAST_LOADER_THREADS, MOST_LOADER_THREADS) as u32;
        }
    }

    /// Whether the held-out images are a fifth of the training images, which pretraining sees without their labels.
    pub fn evaluates_within_data(&self) -> bool {
        self.evaluate_on == std::path::Path::new(".")
    }

    pub fn knn_settings(&self) -> KnnSettings {
        KnnSettings {
            k: self.knn_k,
            temperature: self.knn_temperature,
        }
    }
}

/// The address of a bucket is absolute, although it does not begin with a slash.
fn resolve(root: &std::path::Path, path: &std::path::Path) -> PathBuf {
    match path.to_string_lossy().contains("://") {
        true => path.to_owned(),
        false => root.join(path),
    }
}

// What a recipe says about evaluations: which encoder, and how its neighbours vote.

/// The encoder that is evaluated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Display)]
#[display(rename_all = "lowercase")]
#[serde(rename_all = "lowercase")]
pub enum EncoderKind {
    /// The student's encoder, with its running statistics.
    Student,
    /// The teacher's encoder, with its running statistics. The published results are those of the teacher.
    Teacher,
    /// An encoder with its initial weights and statistics of training images: the baseline without training.
    Random,
    /// The pretrained weights with which the run began, at another image size than the run's.
    Untouched,
    /// The frozen teacher of a distillation.
    Frozen,
}

impl EncoderKind {
    /// Whether this is something that the run is compared with, and no encoder of its own.
    pub fn is_reference(self) -> bool {
        matches!(self, Self::Untouched | Self::Frozen)
    }
}

/// Parameters of the k-nearest-neighbour classifier.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct KnnSettings {
    /// Number of neighbours that vote.
    pub k: u32,
    /// T: a neighbour's weight is exp(cosine / T).
    pub temperature: f64,
}

impl KnnSettings {
    /// Those of DINO, and the defaults.
    pub const USUAL: Self = Self {
        k: 20,
        temperature: 0.07,
    };
}
