//! How a run is operated: the keys of `[run]`. A resumed run may change them.

use std::path::PathBuf;
use std::time::Duration;

use derive_more::Display;
use serde::{Deserialize, Serialize};

use super::keys::keys;
use super::{duration, is_default};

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

keys! {
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    pub struct RunConfig = "run." in run {
        /// Steps between further checkpoints, besides those of epochs and measurements; 0: none.
        checkpoint_every: u64 = 0 => OF_OPERATION;
        /// Longest time between checkpoints; "0s": no limit.
        #[serde(with = "duration")]
        checkpoint_interval: Duration = Duration::from_mins(15) => OF_OPERATION;
        /// Number of checkpoints to keep, beside the best evaluated one.
        keep_checkpoints: u32 = 3 => OF_OPERATION, bounds: 1.0..=1e6;
        /// N: the checkpoint of every Nth epoch is kept too, also in the mirror; 0: none.
        keep_every: u64 = 0 => OF_OPERATION, bounds: 0.0..=1e9;
        /// Decoding threads per trainer; 0: two, and for a GPU its share of the usable cores less one, up to 32.
        loader_threads: u32 = 0 => OF_OPERATION, bounds: 0.0..=1024.0;
        /// Batches to load in advance.
        loader_ahead: u32 = 2 => OF_OPERATION, bounds: 1.0..=1024.0;
        /// Time to read a file, after which another thread reads it too; the status lists slow files; from "100ms" to the shortest
        /// deadline of a step.
        #[serde(with = "duration")]
        read_timeout: Duration = Duration::from_secs(10) => OF_OPERATION;
        /// How long training waits for data that cannot be read, at least "1s"; then the run pauses.
        #[serde(with = "duration")]
        data_wait: Duration = Duration::from_hours(1) => OF_OPERATION;
        /// A device that rounds differently, as with another processor, compiler or libtorch, or another GPU in a deterministic run:
        /// "refuse" or "allow".
        mixed_arithmetic: MixedArithmetic = MixedArithmetic::Refuse => OF_OPERATION, effect: Effect::Rounding;
        /// true: the devices share each batch by their speed, so a lost one costs only its share; this changes the BatchNorm groups, and
        /// a run keeps it once it is on.
        elastic: bool = false => OF_OPERATION, effect: Effect::Arithmetic;
        /// true: GPUs of one model repeat their bits as far as cuDNN can, without its fastest algorithms.
        deterministic: bool = false => OF_OPERATION, effect: Effect::Rounding;
        /// GPUs compute convolutions of float32 with TF32, as PyTorch does, unless the run is deterministic.
        tf32: bool = true => OF_OPERATION, effect: Effect::Rounding;
        /// GPUs use m2t's own kernels for BatchNorm and gradient sums, as far as those are right and faster there.
        fused_norms: bool = true => OF_OPERATION, effect: Effect::Rounding;
        /// A step whose loss or gradient is not finite: "pause"; "stop": end the run; "skip": leave its images out, at most 10 steps in
        /// a row.
        on_not_finite: OnNotFinite = OnNotFinite::Pause => OF_OPERATION, effect: Effect::Arithmetic;
        /// Features that stay collapsed, are collapsed in the end, or are not finite: "fail" ends the run with a checkpoint and exit
        /// code 3; "warn" trains on.
        on_collapse: OnCollapse = OnCollapse::Fail => OF_OPERATION;
        /// How long the run holds its machines after it has paused itself, or while it cannot take a step; then it ends with exit code 3;
        /// "0s": no limit.
        #[serde(with = "duration")]
        pause_limit: Duration = Duration::from_mins(10) => OF_OPERATION;
        /// Share of files that may be damaged and replaced (in small sets 1 in 10, up to 10); above it the run stops.
        replaced_limit: f64 = REPLACED_LIMIT => OF_OPERATION, bounds: SHARE;
        /// Trainer failures of a device within restart_window; after more, its machine is excluded.
        restarts: u32 = 5 => OF_OPERATION, bounds: 0.0..=1e6;
        /// Period in which trainer failures are counted.
        #[serde(with = "duration")]
        restart_window: Duration = Duration::from_mins(10) => OF_OPERATION;
        /// Steps between those that a second device computes again, to catch a faulty one, and between comparisons of all devices'
        /// states; 0: only the comparisons, every 500 steps.
        verify_every: u64 = 500 => OF_OPERATION, bounds: 0.0..=1e9;
        /// "brief"; "full" also records the samples of each rank and step, in samples.jsonl.
        ledger: LedgerDetail = LedgerDetail::Brief => OF_OPERATION;
        /// Silence after which a machine counts as lost, from "100ms" to "1h". All other timeouts derive from it.
        #[serde(with = "duration")]
        heartbeat_timeout: Duration = Duration::from_secs(3) => OF_OPERATION;
        /// So many training images that look like masks are accepted. The verdict mentions them.
        #[serde(default, skip_serializing_if = "is_default")]
        images_like_masks: u64 = 0 => OF_OPERATION;
        /// The image size that the pretrained weights were made for. --init sets it.
        #[serde(default, skip_serializing_if = "is_default")]
        weights_pixels: u32 = 0 => OF_OPERATION, bounds: 0.0..=4096.0;

        /// k-NN and linear probe during the run: "off"; "light": on a sample of images; "full": on all.
        evaluate: EvaluationMode = EvaluationMode::Off => OF_EVALUATION;
        /// Epochs between evaluations. The last step is always followed by one.
        evaluate_every: u64 = 1 => OF_EVALUATION, bounds: 1.0..=1e6;
        /// A linear head learns from the features of each step, and is tested on labelled held-out images; the published presets have it.
        online_probe: bool = false => OF_EVALUATION;
        /// Epochs between these tests; a run with other evaluations tests it with each of them instead.
        online_probe_every: u64 = 5 => OF_EVALUATION, bounds: 1.0..=1e6;
        /// Held-out images, a folder per class, relative to the data folder; the default also finds names such as imagenet_val; ".": the training
        /// images, which are cross-validated if folds is set, and of which a fifth is held out otherwise.
        evaluate_on: PathBuf = "../val".into() => OF_EVALUATION, is_private: true;
        /// 5: cross-validation over all labelled images, which also works if only those of evaluate_on have labels; 0: none.
        folds: u32 = 0 => OF_EVALUATION, bounds: 0.0..=100.0;
        /// Evaluations count duplicates like other images.
        keep_duplicates: bool = false => OF_EVALUATION;
        /// mIoU of a linear probe on the feature map, if the data has masks or boxes; the verdict and --best then follow it.
        evaluate_masks: bool = false => OF_EVALUATION;
        /// --annotations: the paths of the masks or boxes, relative to the data; []: found by their names.
        annotations: Vec<PathBuf> = Vec::new() => OF_EVALUATION, is_private: true;
        /// --ignore-class: names of the classes whose pixels count for nothing, such as `["11"]`.
        ignore_classes: Vec<String> = Vec::new() => OF_EVALUATION;
        /// --instance-masks: the values of masks number objects, so the classes are background and object.
        instance_masks: bool = false => OF_EVALUATION;
        /// --skip-empty: an image whose annotation has no object is unlabelled, not background.
        skip_empty: bool = false => OF_EVALUATION;
        /// false: only the teacher is evaluated, in half of the time.
        evaluate_student: bool = true => OF_EVALUATION;
        /// The most training images of a light evaluation.
        light_training_images: u64 = 10_000 => OF_EVALUATION, bounds: 1.0..=1e9;
        /// The most held-out images of a light evaluation.
        light_held_out_images: u64 = 2000 => OF_EVALUATION, bounds: 1.0..=1e9;
        /// Training images on which spread and effective rank of the features are measured; below 8: none.
        measured_images: u32 = 512 => OF_EVALUATION, bounds: 0.0..=8192.0;
        /// Kept-out or else held-out images among which a distillation looks for its teacher's nearest neighbours; below 20: none.
        compared_images: u32 = 0 => OF_EVALUATION, bounds: 0.0..=4096.0;
        /// Epochs between these measurements; 0: about twenty times in a run, and more often where that costs next to nothing.
        measure_every: u64 = 0 => OF_EVALUATION, bounds: 0.0..=1e6;
        /// Number of neighbours that vote.
        knn_k: u32 = KnnSettings::USUAL.k => OF_EVALUATION, bounds: 1.0..=1e4;
        /// A neighbour's weight is exp(cosine / knn_temperature).
        knn_temperature: f64 = KnnSettings::USUAL.temperature => OF_EVALUATION, bounds: 1e-3..=1e3;
    }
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
        if self.evaluates_within_data() || self.evaluate_on == Self::default().evaluate_on {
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
    /// The weights with which the run began, with BatchNorm statistics of its training views. A run gains those without learning.
    Calibrated,
}

impl EncoderKind {
    /// Whether this is something that the run is compared with, and no encoder of its own.
    pub fn is_reference(self) -> bool {
        matches!(self, Self::Untouched | Self::Frozen | Self::Calibrated)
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
