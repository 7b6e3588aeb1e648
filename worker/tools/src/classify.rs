//! Classifies images by nearest neighbours or a linear probe, on the features of an encoder or on the pixels.
//!
//! For an encoder in a checkpoint, the result is exactly that of a run's own evaluation
//! ([`m2t_encoder::evaluation`]). With folds, train and val are merged and split again, and each part is held out
//! once. This estimate has a smaller error than that of one small val folder.

mod mask_pictures;
mod masks;

use std::collections::HashSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::Context;
use m2t_common::Step;
use m2t_common::quality::evaluation::{AccuracyContext, Difference, Evaluation, Method};
use m2t_common::quality::verdict::Change;
use m2t_common::recipe::{EncoderKind, KnnSettings};
use m2t_data::held_out::{self, HeldOutError};
use m2t_data::matching::Matching;
use m2t_data::{Cache, Index, Opener, data_paths};
use m2t_encoder::embedding::{Opened, Origin, Pass};
use m2t_encoder::evaluation::{EvaluationSettings, Evaluator, FeatureClassifier, Score};
use m2t_run_files::checkpoints;
use m2t_run_files::results::{self, ResultRecord, protocol_of};
use serde::Serialize;

use super::data_notes;
use super::encoder_options::{CommandEncoder, EncoderOptions};

pub use masks::{MaskOptions, MaskResult};

pub const KNN_HELP: &str = "\
Examples:
  m2t knn outputs/photos --data photos           photos/ holds train and val
  m2t knn outputs/photos --data labelled --folds 5
  m2t knn outputs/photos --data photos --against timm/resnet50.a1_in1k";

pub const PROBE_HELP: &str = "\
Examples:
  m2t probe outputs/photos --data photos/train --val photos/test
  m2t probe outputs/photos --data photos --against outputs/other
  m2t probe facebook/dinov2-small --data streets    images/ beside masks/: the mIoU";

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

#[derive(Clone, clap::Args)]
pub struct ClassifyOptions {
    /// Output folder of a run, for its newest checkpoint; folder of a checkpoint; or a backbone file or other pretrained
    /// model: a file, a folder, or hf://owner/name on the Hugging Face hub
    run: PathBuf,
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
    /// Images to classify, with the same classes. May be given several times, for an accuracy on each [default: a folder such as val or test beside the others]
    #[arg(long, value_name = "DIR")]
    val: Vec<PathBuf>,
    /// Merge train and val, split them into N parts, and hold out each part once
    #[arg(long, default_value_t = 0, value_name = "N", hide_default_value = true)]
    folds: u32,
    /// Count duplicates like other images, as published figures do
    #[arg(long)]
    keep_duplicates: bool,
    /// Compare with another run or model on the same images. It sees them at its own size
    #[arg(long, value_name = "OTHER")]
    against: Option<PathBuf>,
    #[command(flatten)]
    encoder: EncoderOptions,
    /// The position in `val` of the set to classify, if each gets its own result.
    #[arg(skip)]
    test_set: Option<usize>,
}

/// Printed as a line of JSON.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct KnnResult {
    /// The test set, if there are several.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub val: Option<String>,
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
    #[serde(skip_serializing_if = "Option::is_none")]
    pub against: Option<Against>,
}

impl KnnResult {
    /// Keeps four decimals of each share.
    pub fn rounded(&self) -> Self {
        let mut short = self.clone();
        let context = &mut short.context;
        let own = [
            &mut short.top1,
            &mut short.top5,
            &mut context.standard_error,
            &mut context.mean_class_top1,
            &mut context.largest_class_share,
        ];
        let against = short
            .against
            .iter_mut()
            .flat_map(|other| [&mut other.top1, &mut other.standard_error]);

        for share in own.into_iter().chain(&mut short.folds).chain(against) {
            *share = (*share * 1e4).round() / 1e4;
        }
        short
    }
}

/// For a terminal.
impl fmt::Display for KnnResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let method = if self.method == Method::Knn {
            "k-NN"
        } else {
            "probe"
        };
        let top1 = 100.0 * self.top1;
        let n = self.n;
        let place = self
            .val
            .as_ref()
            .map_or_else(String::new, |val| format!(" in {val}"));
        write!(
            f,
            "{method} accuracy {top1:.1} % on {n} images{place}; {}",
            self.context
        )
    }
}

/// The comparison with another encoder.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Against {
    /// Of the other one.
    pub top1: f64,
    /// Of the difference.
    pub standard_error: f64,
    pub change: Change,
    pub text: String,
}

impl Against {
    fn of(own: &Score, other: &Score, name: &Path) -> anyhow::Result<Self> {
        let name = name.display();
        let n_images = own.counts.n_images;
        let unlike = || format!("{name} cannot read the same images; give both the same --bands and --range");
        anyhow::ensure!(n_images == other.counts.n_images, unlike());
        let difference = own.outcomes.difference_from(&other.outcomes, n_images);
        let difference = difference.with_context(unlike)?;

        let (change, relation) = match relation(difference) {
            (Change::Better, _) if own.context.warning(n_images).is_some() => {
                (Change::Unknown, "scores higher, perhaps through duplicates, than")
            }
            clear => clear,
        };

        let top1 = other.counts.top1();
        let mut text = format!(
            "the encoder {relation} {name}: {:.1} % against {:.1} % ({difference})",
            100.0 * own.counts.top1(),
            100.0 * top1
        );
        if change == Change::NotMeasurable {
            let points = 100.0 * difference.resolution().clamp(0.01, 1.0);
            text += &format!("; {n_images} images cannot reveal a difference below {points:.0} points");
        }
        Ok(Self {
            top1,
            standard_error: difference.standard_error,
            change,
            text,
        })
    }
}

fn relation(difference: Difference) -> (Change, &'static str) {
    match difference.is_measurable(1) {
        true if difference.gain < 0.0 => (Change::Worse, "is worse than"),
        true => (Change::Better, "is better than"),
        false => (Change::NotMeasurable, "does not differ measurably from"),
    }
}

impl ClassifyOptions {
    /// Returns the options for each result. Each `--val` gets one, unless a cross-validation merges all images.
    pub fn per_test_set(&self) -> anyhow::Result<Vec<Self>> {
        if self.val.len() < 2 || self.folds > 0 {
            return Ok(vec![self.clone()]);
        }
        if let Some(missing) = self.val.iter().find(|val| !Index::exists(val)) {
            m2t_common::refuse!(
                "{} does not exist; name the held-out images with --val",
                missing.display()
            );
        }

        let of_set = |set| Self {
            test_set: Some(set),
            ..self.clone()
        };
        Ok((0..self.val.len()).map(of_set).collect())
    }

    /// Returns the paths of the images to classify.
    fn tested(&self) -> &[PathBuf] {
        self.test_set.map_or(&self.val[..], |set| &self.val[set..=set])
    }

    fn name_of_test_set(&self) -> Option<String> {
        self.test_set.map(|set| self.val[set].display().to_string())
    }

    fn open_own(&self) -> anyhow::Result<CommandEncoder> {
        self.encoder.open(&self.run, self.side(), false)
    }

    /// Records a result with the run at `source`, unless that is a model, or the features are no encoder's.
    fn record(
        &self,
        source: &Path,
        opened: &Opened,
        by: Option<FeatureClassifier>,
        result: impl FnOnce(Step) -> Evaluation,
    ) {
        let checkpoint = checkpoints::find_unverified(source);
        let (Origin::Checkpoint(manifest), Some(run)) = (&opened.origin, checkpoints::run_of(&checkpoint))
        else {
            return;
        };
        if opened.encoder.network().is_none() {
            return;
        }

        let mut settings = KnnSettings::USUAL;
        let mut words = Vec::new();
        match by {
            Some(FeatureClassifier::Knn(given)) => settings = given,
            Some(FeatureClassifier::Probe { ridge: Some(ridge) }) => words.push(format!("ridge {ridge}")),
            _ => {}
        }
        words.extend(self.encoder.bands.map(|bands| format!("bands {bands}")));
        words.extend(self.encoder.range.map(|_| "its own range".to_owned()));

        let paths = [&self.data[..], self.tested()]
            .map(|paths| data_paths::absolute(&data_paths::join_any(paths)?).ok());
        let protocol = |line: &_| protocol_of(line, &manifest.recipe, words);
        let mut record =
            ResultRecord::of_command(manifest, &result(manifest.step), settings, paths, protocol);
        record.is_best = self.encoder.best && source == self.run;
        results::add(run, &[record]);
    }

    fn side(&self) -> Option<EncoderKind> {
        match self.features {
            FeatureSource::Pixels => None,
            FeatureSource::Student => Some(EncoderKind::Student),
            FeatureSource::Teacher => Some(EncoderKind::Teacher),
            FeatureSource::Random => Some(EncoderKind::Random),
        }
    }

    fn open_labelled(&self) -> anyhow::Result<Index> {
        Ok(data_notes::open(&self.data, &self.val, &self.encoder.annotated.annotations)?.labelled())
    }

    /// Returns `None` if a cross-validation has only the images of `train`.
    fn open_tested(&self, train: &Index) -> anyhow::Result<Option<Index>> {
        let cache = Cache::usual();
        let opener = Opener::new(&cache).without(&self.encoder.annotated.annotations);
        let val = match data_paths::join_any(self.tested()) {
            Some(val) => opener.held_out().open(&val)?.labelled(),
            None => match held_out::beside(train, &cache) {
                Err(HeldOutError::Missing(_) | HeldOutError::TrainedOn(_)) if self.folds > 0 => {
                    return Ok(None);
                }
                Err(HeldOutError::Missing(folder)) => m2t_common::refuse!(
                    "there are no held-out images: the folder {} does not exist; name one with --val, or cross-validate with --folds 5",
                    folder.display()
                ),
                found => found?,
            },
        };

        let matching = Matching::new(train, &val);
        matching.refuse_shift()?;
        let val = matching.checked()?;
        data_notes::tell(&val);
        Ok(Some(val))
    }

    /// Opens the encoder of `--against` for these images.
    fn open_other(&self, name: &Path, indexes: &[&Index]) -> anyhow::Result<CommandEncoder> {
        let as_it_is = EncoderOptions {
            best: false,
            pixels: None,
            ..self.encoder.clone()
        };
        let mut other = as_it_is.open(name, Some(EncoderKind::Teacher), false)?;
        as_it_is.settle_for_evaluation(&mut other.opened, indexes)?;
        Ok(other)
    }
}

/// The result of `m2t probe`.
pub enum Probed {
    Classes(KnnResult),
    Masks(MaskResult),
}

/// Takes masks or boxes if `masks` asks for them, or if the images have no classes.
pub fn probe(options: &ClassifyOptions, ridge: Option<f64>, masks: &MaskOptions) -> anyhow::Result<Probed> {
    let own = options.open_own()?;
    if masks.masks || options.encoder.annotated.options().are_given() {
        anyhow::ensure!(
            ridge.is_none(),
            m2t_common::usage!("m2t probe --ridge does not apply to masks or boxes; leave it out")
        );
        let Some(found) = masks::find(options, &own)? else {
            m2t_common::refuse!("--data has no masks or boxes; name them with --annotations");
        };
        return masks.evaluate(options, own, &found).map(Probed::Masks);
    }

    let train = options.open_labelled()?;
    if !train.has_labels()
        && ridge.is_none()
        && let Some(found) = masks::find(options, &own)?
    {
        return masks.evaluate(options, own, &found).map(Probed::Masks);
    }
    classify_with(options, FeatureClassifier::Probe { ridge }, own, &train).map(Probed::Classes)
}

pub fn classify(options: &ClassifyOptions, by: FeatureClassifier) -> anyhow::Result<KnnResult> {
    let own = options.open_own()?;
    classify_with(options, by, own, &options.open_labelled()?)
}

fn classify_with(
    options: &ClassifyOptions,
    by: FeatureClassifier,
    mut own: CommandEncoder,
    train: &Index,
) -> anyhow::Result<KnnResult> {
    let val = options.open_tested(train)?;
    let indexes: Vec<_> = std::iter::once(train).chain(&val).collect();
    options.encoder.settle_for_evaluation(&mut own.opened, &indexes)?;

    let settings = EvaluationSettings {
        classifiers: vec![by],
        limits: None,
        keeps_duplicates: options.keep_duplicates,
        n_folds: options.folds,
    };
    let n_folds = options.folds;
    let n: u64 = indexes.iter().map(|index| index.n_samples()).sum();
    anyhow::ensure!(
        u64::from(n_folds) <= n,
        "{n_folds} folds of {n} images are too many; give fewer"
    );
    let evaluator = match &val {
        Some(val) => Evaluator::new(settings, train, val)?,
        None => Evaluator::within(settings, train, &HashSet::new())?,
    };

    let encoder = &mut own.opened.encoder;
    if options.features == FeatureSource::Random {
        encoder.calibrate(train, Pass::alone())?;
    }
    let judge = |source: &Path, opened: &Opened, side: EncoderKind| {
        let began = Instant::now();
        let score = evaluator
            .evaluate(&[&opened.encoder], Pass::alone())?
            .concat()
            .remove(0);
        let pixels = Some(opened.encoder.view.pixels);
        let result = |step| score.clone().into_evaluation(step, side, pixels, began.elapsed());
        options.record(source, opened, Some(by), result);
        anyhow::Ok(score)
    };
    let score = judge(
        &options.run,
        &own.opened,
        options.side().unwrap_or(EncoderKind::Random),
    )?;
    if score.folds.len() < n_folds as usize {
        tracing::warn!(
            "only {} of the {n_folds} folds have images, because each folder below a class stays in one fold, as do duplicates",
            score.folds.len()
        );
    }
    drop(own);

    let mut against = None;
    if let Some(name) = &options.against {
        let other = options.open_other(name, &indexes)?;
        let compared = against.insert(Against::of(
            &score,
            &judge(name, &other.opened, EncoderKind::Teacher)?,
            name,
        )?);
        tracing::info!("{}", compared.text);
    }

    let below_chance = score.context.below_chance(score.counts.top1());
    for warning in score
        .context
        .warnings(score.counts.n_images)
        .into_iter()
        .chain(below_chance)
    {
        tracing::warn!("{warning}");
    }

    let knn = match by {
        FeatureClassifier::Knn(settings) => Some(settings),
        FeatureClassifier::Probe { .. } => None,
    };
    Ok(KnnResult {
        val: options.name_of_test_set(),
        features: options.features,
        method: score.method,
        top1: score.counts.top1(),
        top5: score.counts.top5(),
        n: score.counts.n_images,
        n_correct: score.counts.n_correct,
        context: score.context,
        k: knn.map(|knn| knn.k),
        temperature: knn.map(|knn| knn.temperature),
        folds: score.folds,
        against,
    })
}
