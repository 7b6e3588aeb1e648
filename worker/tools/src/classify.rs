//! `m2t knn` and `m2t probe`: evaluate an encoder, or the pixels, on images with classes or masks.
//!
//! For an encoder in a checkpoint, the result is exactly that of a run's own evaluation
//! ([`m2t_encoder::evaluation`]). With folds, train and val are merged and split again, and each part is held out
//! once. This estimate has a smaller error than that of one small val folder.

mod mask_pictures;
mod measurement;

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use anyhow::Context;
use m2t_common::quality::evaluation::{
    Classifier, EvaluationLine, FeatureClassifier, Method, NOT_MAP, Protocol,
};
use m2t_common::recipe::EncoderKind;
use m2t_common::{UsageError, refuse, usage};
use m2t_data::annotated::{Annotations, Sampled};
use m2t_data::held_out::{self, HeldOutError};
use m2t_data::matching::Matching;
use m2t_data::{Cache, Index, Opener, data_paths};
use m2t_encoder::embedding::{Opened, Origin, Pass};
use m2t_encoder::evaluation::Evaluator;
use m2t_encoder::evaluation::classes::ClassEvaluator;
use m2t_encoder::evaluation::masks::{MaskEvaluator, NO_MAP};
use m2t_run_files::checkpoints;
use m2t_run_files::results::{self, Conditions, ResultRecord};
use serde::Serialize;

use super::data_notes;
use super::encoder_options::EncoderOptions;
use mask_pictures::MaskPictures;
use measurement::Against;

pub use measurement::Measurement;

/// The most held-out images whose masks are predicted, and those of which the report gets pictures.
const MOST_MASKS: u64 = 2000;
const N_PICTURED: u64 = 6;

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
    /// Merge train and val, split them into N parts, and hold out each part once. A split called test is left out unless --val names it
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

#[derive(Default, clap::Args)]
pub struct MaskOptions {
    /// Measure the mIoU on masks or boxes, even if the images have classes too
    #[arg(long, conflicts_with = "ridge")]
    masks: bool,
    /// Predict only a few masks, and add their pictures, for `m2t report`
    #[arg(long, hide = true, requires = "masks")]
    pictures: bool,
}

/// An evaluation, with all images of its sets. The first of these is the one to learn from.
struct Labelled {
    evaluator: Evaluator,
    indexes: Vec<Index>,
}

/// Evaluates the encoder that `options` name, and the one that they compare it with. Records the results with their runs.
pub fn measure(
    options: &ClassifyOptions,
    by: FeatureClassifier,
    masks: &MaskOptions,
) -> anyhow::Result<Measurement> {
    let mut own = options.encoder.open(&options.run, options.side(), false)?;
    let Labelled { evaluator, indexes } = options.open_labelled(by, masks, &own.opened)?;
    let indexes = Vec::from_iter(&indexes);
    options.encoder.settle_for_evaluation(&mut own.opened, &indexes)?;
    if options.features == FeatureSource::Random {
        own.opened.encoder.calibrate(indexes[0], Pass::alone())?;
    }

    let evaluate = |source: &Path, opened: &Opened, side| {
        let line = evaluator
            .evaluate(&[(side, &opened.encoder)], Pass::alone())?
            .remove(0);
        options.record(source, opened, by, &line);
        anyhow::Ok(line)
    };
    let mut pictures = Vec::new();
    let line = match &evaluator {
        Evaluator::Masks(few) if masks.pictures => {
            few.predict(&own.opened.encoder, Pass::alone(), |image, predicted| {
                if (pictures.len() as u64) < N_PICTURED {
                    pictures.push(MaskPictures::of(image, predicted));
                }
            })?
        }
        _ => evaluate(
            &options.run,
            &own.opened,
            options.side().unwrap_or(EncoderKind::Random),
        )?,
    };
    drop(own);

    let mut against = None;
    if let Some(name) = &options.against {
        let as_it_is = EncoderOptions {
            best: false,
            pixels: None,
            ..options.encoder.clone()
        };
        let mut other = as_it_is.open(name, Some(EncoderKind::Teacher), false)?;
        as_it_is.settle_for_evaluation(&mut other.opened, &indexes)?;
        let theirs = evaluate(name, &other.opened, EncoderKind::Teacher);
        let theirs = theirs.with_context(|| format!("cannot evaluate {}", name.display()))?;
        let compared = against.insert(Against::of(&line, &theirs, name)?);
        tracing::info!("{}", compared.text);
    }

    options.warn(&line);
    Ok(Measurement {
        val: options.test_set.map(|set| options.val[set].display().to_string()),
        features: options.features,
        method: line.method,
        line: line.brief(),
        against,
        pictures,
    })
}

impl ClassifyOptions {
    /// Returns the options for each result. Each `--val` gets one, unless a cross-validation merges all images.
    pub fn per_test_set(&self) -> anyhow::Result<Vec<Self>> {
        if self.val.len() < 2 || self.folds > 0 {
            return Ok(vec![self.clone()]);
        }
        if let Some(missing) = self.val.iter().find(|val| !Index::exists(val)) {
            refuse!(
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

    /// Records a result with the run at `source`, unless that is a model, or the features are no encoder's.
    fn record(&self, source: &Path, opened: &Opened, by: FeatureClassifier, line: &EvaluationLine) {
        let checkpoint = checkpoints::find_unverified(source);
        let (Origin::Checkpoint(manifest), Some(run)) = (&opened.origin, checkpoints::run_of(&checkpoint))
        else {
            return;
        };
        if opened.encoder.network().is_none() {
            return;
        }

        let conditions = Conditions {
            ridge: by.ridge(),
            bands: self.encoder.bands,
            has_own_range: self.encoder.range.is_some(),
            ..Conditions::default()
        };
        let paths = [&self.data[..], self.tested()]
            .map(|paths| data_paths::absolute(&data_paths::join_any(paths)?).ok());
        let mut record = ResultRecord::of_command(manifest, line.clone(), paths, &conditions);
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

    fn warn(&self, line: &EvaluationLine) {
        let n_folds = line.breakdown.folds.len();
        if line.method != Method::Segmentation && n_folds < self.folds as usize {
            tracing::warn!(
                "only {n_folds} of the {} folds have images, because each folder below a class stays in one fold, as do duplicates",
                self.folds
            );
        }
        for warning in line.all_warnings() {
            tracing::warn!("{warning}");
        }
        if line.segmentation.as_ref().is_some_and(|masks| masks.only_boxes) {
            tracing::info!("{NOT_MAP}");
        }
    }

    /// A probe takes masks or boxes if the options ask for them, or if the images have no classes.
    fn open_labelled(
        &self,
        by: FeatureClassifier,
        masks: &MaskOptions,
        own: &Opened,
    ) -> anyhow::Result<Labelled> {
        let is_probe = by.method() == Method::Probe;
        if is_probe && (masks.masks || self.encoder.annotated.options().are_given()) {
            if by.ridge().is_some() {
                refuse!("m2t probe --ridge does not apply to masks or boxes; leave it out");
            }
            let missing = || usage!("--data has no masks or boxes; name them with --annotations").into();
            return self.open_masks(masks, own)?.ok_or_else(missing);
        }

        let train = data_notes::open(&self.data, &self.val, &self.encoder.annotated.annotations)?.labelled();
        if is_probe
            && !train.has_labels()
            && by.ridge().is_none()
            && let Some(found) = self.open_masks(masks, own)?
        {
            return Ok(found);
        }

        let val = self.open_tested(&train)?;
        let n_folds = self.folds;
        let n = train.n_samples() + val.as_ref().map_or(0, Index::n_samples);
        anyhow::ensure!(
            u64::from(n_folds) <= n,
            "{n_folds} folds of {n} images are too many; give fewer"
        );
        let protocol = Protocol {
            classifier: Classifier::Fitted(vec![by]),
            limits: None,
            keeps_duplicates: self.keep_duplicates,
            n_folds,
        };
        let evaluator = match &val {
            Some(val) => ClassEvaluator::new(protocol, &train, val)?,
            None => ClassEvaluator::within(protocol, &train, &HashSet::new())?,
        };
        Ok(Labelled {
            evaluator: evaluator.into(),
            indexes: std::iter::once(train).chain(val).collect(),
        })
    }

    fn open_masks(&self, masks: &MaskOptions, own: &Opened) -> anyhow::Result<Option<Labelled>> {
        let data = data_paths::join(&self.data);
        let val = data_paths::join_any(self.tested());
        let given = self.encoder.annotated.options();
        let found = Annotations::open(&data, val.as_deref(), &own.view.images, &given, &Cache::usual());
        let Some(found) = found.map_err(UsageError::of)? else {
            return Ok(None);
        };
        for note in &found.notes {
            data_notes::tell_note(&data, note);
        }
        if own.encoder.map_shape().is_none() {
            refuse!("{NO_MAP}");
        }

        let most = if masks.pictures { N_PICTURED } else { MOST_MASKS };
        let sampled = Sampled::of(&found, most).map_err(UsageError::of)?;
        let evaluator = MaskEvaluator::new(&Protocol::of_masks(most, self.folds), sampled);
        let splits = found.training.into_iter().chain(found.held_out);
        Ok(Some(Labelled {
            evaluator: evaluator.map_err(|error| usage!("{error}"))?.into(),
            indexes: splits.map(|split| split.index).collect(),
        }))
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
                Err(HeldOutError::Missing(folder)) => refuse!(
                    "there are no held-out images: the folder {} does not exist; name one with --val, or cross-validate with --folds 5",
                    folder.display()
                ),
                Ok(test) if self.folds > 0 && test.is_test_split() => {
                    let place = test.roots();
                    tracing::info!(
                        "the folds leave out {}, because it is a test split; --val adds it",
                        place.display()
                    );
                    return Ok(None);
                }
                found => found?,
            },
        };

        let matching = Matching::new(train, &val);
        matching.refuse_shift()?;
        let val = matching.checked()?;
        data_notes::tell(&val);
        Ok(Some(val))
    }
}
