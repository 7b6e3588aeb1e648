//! `m2t probe` on masks or boxes: the mIoU of a linear probe on an encoder's feature map.

use std::fmt;
use std::path::Path;
use std::time::Instant;

use anyhow::Context;
use m2t_common::quality::evaluation::{Method, NOT_MAP, Segmentation};
use m2t_common::quality::verdict::Change;
use m2t_common::{UsageError, counted, refuse, usage};
use m2t_data::annotated::{Annotations, Sampled};
use m2t_data::{Cache, data_paths};
use m2t_encoder::embedding::Pass;
use m2t_encoder::evaluation::masks::{MaskEvaluator, NO_MAP};
use serde::Serialize;

use super::mask_pictures::MaskPictures;
use super::{ClassifyOptions, FeatureSource, relation};
use crate::data_notes;
use crate::encoder_options::CommandEncoder;

const MOST_HELD_OUT: u64 = 2000;
const N_PICTURED: u64 = 6;

#[derive(clap::Args)]
pub struct MaskOptions {
    /// Measure the mIoU on masks or boxes, even if the images have classes too
    #[arg(long, conflicts_with = "ridge")]
    pub(super) masks: bool,
    /// Predict only a few masks, and add their pictures, for `m2t report`
    #[arg(long, hide = true, requires = "masks")]
    pictures: bool,
}

/// Printed as a line of JSON.
#[derive(Serialize)]
pub struct MaskResult {
    /// The test set, if there are several.
    #[serde(skip_serializing_if = "Option::is_none")]
    val: Option<String>,
    features: FeatureSource,
    method: Method,
    #[serde(flatten)]
    segmentation: Segmentation,
    /// Number of held-out images, over all folds.
    n: u64,
    n_training: u64,
    pixels: u32,
    classes: Vec<ClassResult>,
    #[serde(skip_serializing_if = "Option::is_none")]
    against: Option<Against>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pictures: Vec<MaskPictures>,
}

#[derive(Serialize)]
struct ClassResult {
    name: String,
    /// `None` if no held-out pixel has the class.
    iou: Option<f64>,
}

/// The comparison with another encoder.
#[derive(Serialize)]
struct Against {
    /// Of the other one.
    miou: f64,
    /// Of the difference.
    standard_error: f64,
    change: Change,
    text: String,
}

pub(super) fn find(
    options: &ClassifyOptions,
    own: &CommandEncoder,
) -> Result<Option<Annotations>, UsageError> {
    let data = data_paths::join(&options.data);
    let val = data_paths::join_any(options.tested());
    let rules = own.opened.view.images;
    let given = options.encoder.annotated.options();
    let found = Annotations::open(&data, val.as_deref(), &rules, &given, &Cache::usual());
    let found = found.map_err(UsageError::of)?;

    for note in found.iter().flat_map(|found| &found.notes) {
        data_notes::tell_note(&data, note);
    }
    Ok(found)
}

impl MaskOptions {
    pub(super) fn evaluate(
        &self,
        options: &ClassifyOptions,
        mut own: CommandEncoder,
        found: &Annotations,
    ) -> anyhow::Result<MaskResult> {
        if own.opened.encoder.map_shape().is_none() {
            refuse!("{NO_MAP}");
        }
        let most = if self.pictures { N_PICTURED } else { MOST_HELD_OUT };
        let sampled = Sampled::of(found, most).map_err(UsageError::of)?;
        let evaluator =
            MaskEvaluator::new(sampled, most, options.folds).map_err(|error| usage!("{error}"))?;
        let indexes = Vec::from_iter(
            found
                .training
                .iter()
                .chain(&found.held_out)
                .map(|split| &split.index),
        );
        options.encoder.settle_for_evaluation(&mut own.opened, &indexes)?;

        let encoder = &mut own.opened.encoder;
        if options.features == FeatureSource::Random {
            encoder.calibrate(indexes[0], Pass::alone())?;
        }
        let pixels = encoder.view.pixels;
        let began = Instant::now();
        let mut pictures = Vec::new();
        let mut score = evaluator.evaluate(encoder, Pass::alone(), |image, predicted| {
            if self.pictures && (pictures.len() as u64) < N_PICTURED {
                pictures.push(MaskPictures::of(image, predicted));
            }
        })?;
        if let Some(side) = options.side().filter(|_| !self.pictures) {
            let result = |step| score.to_evaluation(step, side, pixels, began.elapsed());
            options.record(&options.run, &own.opened, None, result);
        }
        drop(own);

        let mut against = None;
        if let Some(name) = &options.against {
            let other = options.open_other(name, &indexes)?;
            let theirs = evaluator.evaluate(&other.opened.encoder, Pass::alone(), |_, _| {});
            let theirs = theirs.with_context(|| format!("cannot evaluate {}", name.display()))?;
            let compared = against.insert(Against::of(&score.segmentation, &theirs.segmentation, name)?);
            tracing::info!("{}", compared.text);
        }
        if let Some(warning) = score.segmentation.warning(score.n_images) {
            tracing::warn!("{warning}");
        }
        if found.only_boxes {
            tracing::info!("{NOT_MAP}");
        }

        score.segmentation.influences.clear();
        let classes = evaluator.classes.into_iter().zip(score.classes);
        Ok(MaskResult {
            val: options.name_of_test_set(),
            features: options.features,
            method: Method::Segmentation,
            segmentation: score.segmentation,
            n: score.n_images,
            n_training: score.n_training,
            pixels,
            classes: classes
                .map(|(name, pixels)| ClassResult {
                    name,
                    iou: pixels.iou(),
                })
                .collect(),
            against,
            pictures,
        })
    }
}

impl Against {
    fn of(own: &Segmentation, other: &Segmentation, name: &Path) -> anyhow::Result<Self> {
        let name = name.display();
        let unlike = || format!("{name} cannot read the same images; give both the same --bands and --range");
        let difference = own.difference_from(other).with_context(unlike)?;

        let (change, relation) = relation(difference);
        Ok(Self {
            miou: other.miou,
            standard_error: difference.standard_error,
            change,
            text: format!(
                "the encoder {relation} {name}: {own} against {:.1} % ({difference})",
                100.0 * other.miou
            ),
        })
    }
}

/// For a terminal.
impl fmt::Display for MaskResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let masks = &self.segmentation;
        write!(
            f,
            "{masks} on {}{}",
            counted(self.n, "image"),
            masks.context_clause()
        )
    }
}
