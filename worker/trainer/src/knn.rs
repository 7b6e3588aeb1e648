//! Classifies images by nearest neighbours or a linear probe, on the features of an encoder or on the pixels.
//!
//! For an encoder in a checkpoint, the result is exactly that of a run's own evaluation
//! ([`crate::evaluation`]). With folds, train and val are merged and split again, and each part is held out
//! once. This estimate has a smaller error than that of one small val folder.

use std::path::PathBuf;

use anyhow::{Context, ensure};
use m2t_common::evaluation::{AccuracyContext, EncoderKind, KnnSettings, Method};
use m2t_common::recipe::EvaluationMode;
use m2t_common::sampler::Permutation;
use m2t_data::held_out::HeldOutError;
use m2t_data::loader::CenterCrop;
use m2t_data::{Cache, held_out};
use m2t_torch::collective::SingleDevice;
use serde::Serialize;
use tch::{Kind, Tensor};

use crate::encoder::FrozenEncoder;
use crate::evaluation::accuracy::Accuracy;
use crate::evaluation::knn::{Neighbour, largest, vote};
use crate::evaluation::overlap::Overlap;
use crate::evaluation::probe::{N_CHOOSING, RidgeSums};
use crate::evaluation::{EvaluationGroup, Evaluator, NoObserver};
use crate::image_rules::RangeOption;
use crate::model::unit;
use crate::{checkpoint, data_notes};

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

#[derive(Clone, Copy, Debug)]
pub enum FeatureClassifier {
    /// Weighted vote of the nearest training images.
    Knn(KnnSettings),
    /// Ridge regression from features to classes, in closed form. `ridge` is its regularisation λ, as a share of the
    /// mean variance of a feature; by default, cross-validation on the training images chooses it.
    Probe { ridge: Option<f64> },
}

#[derive(clap::Args)]
pub struct ClassifyOptions {
    /// Output folder of a run, for its newest checkpoint, or folder of a checkpoint
    #[arg(required_unless_present = "checkpoint")]
    run: Option<PathBuf>,
    /// The same as RUN
    #[arg(long, hide = true, conflicts_with = "run")]
    checkpoint: Option<PathBuf>,
    /// Features to classify by
    #[arg(long, default_value = "teacher")]
    features: FeatureSource,
    /// Images to learn classes from, with one folder per class; or the folder or archive that holds train and val. May be given several times
    #[arg(long, visible_alias = "train", value_name = "DIR", required = true)]
    data: Vec<PathBuf>,
    /// Images to classify, with the same classes [default: val, validation or test beside the others]
    #[arg(long, value_name = "DIR")]
    val: Option<PathBuf>,
    /// Merge train and val, split them into N parts, and hold out each part once
    #[arg(long, default_value_t = 0, value_name = "N", hide_default_value = true)]
    folds: u32,
    /// Side of the images in pixels [default: the recipe's]
    #[arg(long, value_parser = clap::value_parser!(u32).range(8..=4096))]
    pixels: Option<u32>,
    #[command(flatten)]
    range: RangeOption,
    /// Threads for decoding and for tensors [default: the recipe's threads_per_device]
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
    let folder = checkpoint::find(run.context("name a run")?);
    let (manifest, snapshot) = checkpoint::read(&folder)?;
    let mut recipe = manifest.recipe;
    recipe.training.pixels = options.pixels.unwrap_or(recipe.training.pixels);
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
    let encoder = |side| FrozenEncoder::restored(&recipe, &snapshot, &folder, side);
    let crop = CenterCrop::of(&recipe);
    let encoder = match options.features {
        FeatureSource::Pixels => None,
        FeatureSource::Student => Some(encoder(EncoderKind::Student)?),
        FeatureSource::Teacher => Some(encoder(EncoderKind::Teacher)?),
        FeatureSource::Random => Some(encoder(EncoderKind::Random)?.calibrated(&train, crop)?),
    };
    let tallies = match (encoder, options.folds, ridge) {
        (Some(encoder), 0, None) => as_in_a_run(&evaluator, encoder, method)?,
        (encoder, n_folds, _) => by_folds(&evaluator, encoder.as_ref(), by, n_folds.into())?,
    };
    let mut accuracy = Accuracy::none(evaluator.n_classes);
    tallies.folds.iter().for_each(|fold| accuracy.merge(fold));
    let total = accuracy.total();
    let folds = tallies.folds.iter().take(options.folds as usize);
    Ok(KnnResult {
        features: options.features,
        method,
        top1: total.top1(),
        top5: total.top5(),
        n: total.n_images,
        n_correct: total.n_correct,
        context: accuracy.context(tallies.n_also_trained),
        k: knn.map(|knn| knn.k),
        temperature: knn.map(|knn| knn.temperature),
        folds: folds.map(|fold| fold.total().top1()).collect(),
    })
}

struct Tallies {
    folds: Vec<Accuracy>,
    n_also_trained: u64,
}

/// Evaluates exactly as the devices of a run do.
fn as_in_a_run(evaluator: &Evaluator, encoder: FrozenEncoder, method: Method) -> anyhow::Result<Tallies> {
    let (group, observer) = (&SingleDevice::default(), &NoObserver);
    let results = evaluator.evaluate_encoders(&[encoder], EvaluationGroup { group, observer })?;
    let own = results
        .accuracies
        .into_iter()
        .flatten()
        .filter(|(of, _)| *of == method);
    Ok(Tallies {
        folds: own.map(|(_, accuracy)| accuracy).collect(),
        n_also_trained: results.n_also_trained,
    })
}

/// Splits train and val again, and classifies each fold by the others. With 0 folds, val is held out. Without an
/// encoder, the pixels are the features.
fn by_folds(
    evaluator: &Evaluator,
    encoder: Option<&FrozenEncoder>,
    by: FeatureClassifier,
    n_folds: u64,
) -> anyhow::Result<Tallies> {
    ensure!(
        n_folds != 1,
        "one fold leaves no images to learn from; use --folds 5, or leave it out"
    );
    let (mut rows, mut labels, mut fold_of) = (Vec::new(), Vec::new(), Vec::new());
    let mut overlap = Overlap::new(evaluator.held_out.n_images());
    let n_memory = evaluator.memory.n_chunks();
    let n_chunks = n_memory + evaluator.held_out.n_chunks();
    for (chunks, fold) in [(0..n_memory, None), (n_memory..n_chunks, Some(0))] {
        for chunk in chunks {
            let chunk = evaluator.load(chunk, &NoObserver, &mut overlap)?;
            let features = match encoder {
                Some(encoder) => encoder.features(&chunk.images),
                None => chunk.images.flatten(1, -1),
            };
            let (features, classes) = chunk.labels.known(&unit(&features));
            rows.push(features.to_kind(Kind::Float));
            labels.extend(classes);
        }
        fold_of.resize(labels.len(), fold);
    }
    let (all, n) = (Tensor::cat(&rows, 0), labels.len() as u64);
    drop(rows);
    ensure!(
        n_folds <= n,
        "{n_folds} folds of {n} images are too many; give fewer"
    );
    let mut n_also_trained = overlap.count(&SingleDevice::default())?;
    if n_folds > 0 {
        // Each training image is held out once.
        n_also_trained += fold_of.iter().filter(|fold| fold.is_none()).count() as u64;
    }
    let permutation = Permutation::new(n, 0, 0);
    // Without folds the loop is empty, and the held-out images stay fold 0.
    for (place, fold) in (0..n).zip((0..n_folds).cycle()) {
        fold_of[permutation.at(place) as usize] = Some(fold);
    }
    let pick = |images: Vec<i64>| LabelledFeatures {
        rows: all.index_select(0, &Tensor::from_slice(&images)),
        labels: images.iter().map(|&i| labels[i as usize]).collect(),
    };
    let judge = |fold| {
        let (held, known) = (0..n as i64).partition(|&i| fold_of[i as usize] == Some(fold));
        pick(known).classify(&pick(held), by, evaluator.n_classes)
    };
    Ok(Tallies {
        folds: (0..n_folds.max(1)).map(judge).collect::<anyhow::Result<_>>()?,
        n_also_trained,
    })
}

struct LabelledFeatures {
    /// [N, D], each row of unit length.
    rows: Tensor,
    labels: Vec<u32>,
}

impl LabelledFeatures {
    /// Classifies the images `held` by these.
    fn classify(&self, held: &Self, by: FeatureClassifier, n_classes: u32) -> anyhow::Result<Accuracy> {
        let mut accuracy = Accuracy::none(n_classes);
        match by {
            FeatureClassifier::Probe { ridge } => {
                let mut sums = RidgeSums::none(self.rows.size()[1], n_classes);
                sums.add(&self.rows, &self.labels);
                let path = sums.decompose()?;
                let probe = path.probe(ridge.unwrap_or_else(|| {
                    let stride = (self.labels.len() as u64).div_ceil(N_CHOOSING).max(1);
                    let rows = self.rows.slice(0, None, None, stride as i64);
                    let labels: Vec<u32> = self.labels.iter().copied().step_by(stride as usize).collect();
                    path.errors(&rows, &labels).best_ridge()
                }));
                accuracy.add(&probe.scores(&held.rows), &held.labels);
            }
            FeatureClassifier::Knn(settings) => {
                let images = Vec::from_iter(0..self.labels.len() as u64);
                let nearest = largest(&held.rows.matmul(&self.rows.tr()), settings.k as usize, &images);
                let label_of = |near: &Neighbour| self.labels[near.image as usize];
                for (nearest, right) in nearest.iter().zip(&held.labels) {
                    accuracy.count(&vote(nearest, label_of, settings), *right);
                }
            }
        }
        Ok(accuracy)
    }
}
