//! Classifies images by nearest neighbours or a linear probe, on the features of an encoder or on the pixels.
//!
//! For an encoder in a checkpoint, the result is exactly that of a run's own evaluation
//! ([`crate::evaluation`]). With folds, train and val are merged and split again, and each part is held out
//! once. This estimate has a smaller error than that of one small val folder.

mod folds;

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use m2t_common::evaluation::{AccuracyContext, EncoderKind, Method};
use m2t_common::recipe::{EvaluationMode, Recipe};
use m2t_data::held_out::HeldOutError;
use m2t_data::loader::CenterCrop;
use m2t_data::{Cache, Index, held_out};
use m2t_run_files::quality::best_folder;
use m2t_torch::collective::SingleDevice;
use m2t_weights::import::frozen::is_model;
use m2t_weights::snapshot::Snapshot;
use serde::Serialize;

use crate::commands::data_notes;
use crate::commands::image_rules::RangeOption;
use crate::embedding::encoder::Pretrained;
use crate::embedding::resnet::{Embedder, FrozenEncoder};
use crate::evaluation::{EvaluationGroup, Evaluator, NoObserver};
use crate::state::checkpoint;
pub use folds::FeatureClassifier;
use folds::{Tally, by_folds};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum FeatureSource {
    /// The pixels themselves
    Pixels,
    /// A randomly initialised encoder with statistics of training images, as a baseline
    Random,
    /// The checkpoint's student encoder, with its running statistics
    Student,
    /// The checkpoint's teacher encoder, with its momentum statistics
    Teacher,
}

#[derive(clap::Args)]
pub struct ClassifyOptions {
    /// Output folder of a run, for its newest checkpoint; folder of a checkpoint; or a pretrained ResNet, ViT or DINOv2: a
    /// file, a folder, or owner/name on the Hugging Face hub
    #[arg(required_unless_present = "checkpoint")]
    run: Option<PathBuf>,
    /// The same as RUN
    #[arg(long, hide = true, conflicts_with = "run")]
    checkpoint: Option<PathBuf>,
    /// Take the run's best evaluated checkpoint, by the teacher's k-NN accuracy, instead of its newest
    #[arg(long)]
    best: bool,
    /// Features to classify by
    #[arg(
        long = "side",
        visible_alias = "features",
        value_name = "SIDE",
        default_value = "teacher"
    )]
    features: FeatureSource,
    /// Images to learn classes from, with one folder per class; or the folder or archive that holds train and val. May be given several times
    #[arg(long, visible_alias = "train", value_name = "DIR", required = true)]
    data: Vec<PathBuf>,
    /// Images to classify, with the same classes [default: a folder such as val or test beside the others]
    #[arg(long, value_name = "DIR")]
    val: Option<PathBuf>,
    /// Merge train and val, split them into N parts, and hold out each part once
    #[arg(long, default_value_t = 0, value_name = "N", hide_default_value = true)]
    folds: u32,
    /// Side of the images in pixels [default: the recipe's, or the model's]
    #[arg(long, value_parser = clap::value_parser!(u32).range(8..=4096))]
    pixels: Option<u32>,
    #[command(flatten)]
    range: RangeOption,
    /// Threads for decoding and for tensors [default: the recipe's threads_per_device; for a model, all cores]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1024))]
    threads: Option<u32>,
}

/// Printed as a line of JSON.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct KnnResult {
    pub features: FeatureSource,
    pub method: Method,
    /// Share of held-out images classified correctly, 0 to 1.
    pub top1: f64,
    /// Share of held-out images whose class is among the five most likely, 0 to 1.
    pub top5: f64,
    /// Number of held-out images, over all folds.
    pub n: u64,
    pub n_correct: u64,
    #[serde(flatten)]
    pub context: AccuracyContext,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub k: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub temperature: Option<f64>,
    /// `top1` of each fold.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub folds: Vec<f64>,
}

pub fn classify(options: &ClassifyOptions, by: FeatureClassifier) -> anyhow::Result<KnnResult> {
    m2t_torch::memory::keep_large_blocks()?;
    let run = options.run.as_ref().or(options.checkpoint.as_ref());
    let (mut recipe, subject) = Subject::open(run.context("name a run")?, options)?;
    let (method, knn, ridge) = match by {
        FeatureClassifier::Knn(settings) => (Method::Knn, Some(settings), None),
        FeatureClassifier::Probe { ridge } => (Method::Probe, None, ridge),
    };
    (recipe.run.knn_k, recipe.run.knn_temperature) = knn.map_or((1, 1.0), |knn| (knn.k, knn.temperature));
    recipe.run.evaluate = EvaluationMode::Full;
    recipe.run.loader_threads = options.threads.unwrap_or(recipe.training.threads_per_device);
    m2t_torch::set_threads(recipe.run.loader_threads);

    let cache = Cache::usual();
    let train = data_notes::open(&options.data)?.labelled();
    let val = match &options.val {
        Some(val) => Some(held_out::open(val, &cache)?),
        None => match held_out::beside(&train, &cache) {
            Err(HeldOutError::Missing(_)) if options.folds > 0 => None,
            found => Some(found?),
        },
    };
    val.iter().for_each(data_notes::tell);
    let indexes: Vec<_> = std::iter::once(&train).chain(&val).collect();
    options.range.settle(&mut recipe, &indexes)?;
    let evaluator = match &val {
        Some(val) => Evaluator::new(&recipe, &train, val)?,
        None => Evaluator::within(&recipe, &train)?,
    };
    let encoder = subject.encoder(&recipe, options.features, &train)?;
    let tally = match (encoder.as_deref(), options.folds, ridge) {
        (Some(encoder), 0, None) => as_in_a_run(&evaluator, encoder, method)?,
        (encoder, n_folds, _) => by_folds(&evaluator, encoder, by, n_folds as usize)?,
    };
    if let Some(warning) = tally.context.warning(tally.counts.n_images) {
        tracing::warn!("{warning}");
    }
    Ok(KnnResult {
        features: options.features,
        method,
        top1: tally.counts.top1(),
        top5: tally.counts.top5(),
        n: tally.counts.n_images,
        n_correct: tally.counts.n_correct,
        context: tally.context,
        k: knn.map(|knn| knn.k),
        temperature: knn.map(|knn| knn.temperature),
        folds: tally.folds,
    })
}

/// What the command line names.
enum Subject {
    Checkpoint { folder: PathBuf, snapshot: Snapshot },
    Model(Box<dyn Embedder>),
}

impl Subject {
    /// Also returns the recipe that says how it sees images.
    fn open(path: &Path, options: &ClassifyOptions) -> anyhow::Result<(Recipe, Self)> {
        if !is_model(path) {
            let best = options.best.then(|| best_folder(path)).transpose()?;
            let folder = checkpoint::find(best.as_deref().unwrap_or(path));
            let (manifest, snapshot) = checkpoint::read(&folder)?;
            let mut recipe = manifest.recipe;
            recipe.training.pixels = options.pixels.unwrap_or(recipe.training.pixels);
            return Ok((recipe, Self::Checkpoint { folder, snapshot }));
        }
        ensure!(
            !options.best && matches!(options.features, FeatureSource::Teacher | FeatureSource::Pixels),
            "{} holds one encoder; leave out --best and --side, or give a run",
            path.display()
        );
        let Pretrained {
            mut recipe, encoder, ..
        } = Pretrained::read(path, options.pixels)?;
        let n_cores = std::thread::available_parallelism().map_or(1, usize::from);
        recipe.training.threads_per_device = u32::try_from(n_cores).unwrap_or(1);
        Ok((recipe, Self::Model(encoder)))
    }

    /// Returns `None` if the pixels are the features.
    fn encoder(
        self,
        recipe: &Recipe,
        features: FeatureSource,
        train: &Index,
    ) -> anyhow::Result<Option<Box<dyn Embedder>>> {
        let side = match features {
            FeatureSource::Pixels => return Ok(None),
            FeatureSource::Student => EncoderKind::Student,
            FeatureSource::Teacher => EncoderKind::Teacher,
            FeatureSource::Random => EncoderKind::Random,
        };
        let mut encoder = match self {
            Self::Model(encoder) => return Ok(Some(encoder)),
            Self::Checkpoint { folder, snapshot } => {
                FrozenEncoder::restored(recipe, &snapshot, &folder, side)?
            }
        };
        if side == EncoderKind::Random {
            encoder = encoder.calibrated(train, CenterCrop::of(recipe))?;
        }
        Ok(Some(Box::new(encoder)))
    }
}

/// Evaluates exactly as the devices of a run do.
fn as_in_a_run(evaluator: &Evaluator, encoder: &dyn Embedder, method: Method) -> anyhow::Result<Tally> {
    let (group, observer) = (&SingleDevice::default(), &NoObserver);
    let scores = evaluator.evaluate_encoders(&[encoder], EvaluationGroup { group, observer })?;
    let score = scores.into_iter().flatten().find(|score| score.method == method);
    let score = score.expect("an encoder is evaluated by both methods");
    Ok(Tally {
        counts: score.counts,
        context: score.context,
        folds: Vec::new(),
    })
}
