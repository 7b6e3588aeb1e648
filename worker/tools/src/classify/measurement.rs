//! What `m2t knn` and `m2t probe` print: a result, and its comparison with that of another encoder.

use std::fmt;
use std::path::Path;

use anyhow::Context;
use m2t_common::counted;
use m2t_common::quality::evaluation::{AccuracyContext, ClassIou, EvaluationLine, Method, Segmentation};
use m2t_common::quality::verdict::Change;
use m2t_common::recipe::KnnSettings;
use serde::{Serialize, Serializer};

use super::FeatureSource;
use super::mask_pictures::MaskPictures;

/// Printed as a line of JSON.
#[derive(Serialize)]
pub struct Measurement {
    /// The test set, if there are several.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) val: Option<String>,
    pub(super) features: FeatureSource,
    pub(super) method: Method,
    #[serde(flatten, serialize_with = "figures")]
    pub line: EvaluationLine,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) against: Option<Against>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) pictures: Vec<MaskPictures>,
}

/// The comparison with another encoder.
#[derive(Serialize)]
pub(super) struct Against {
    #[serde(flatten)]
    other: Score,
    /// Of the difference.
    standard_error: f64,
    change: Change,
    pub(super) text: String,
}

#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
enum Score {
    Top1(f64),
    Miou(f64),
}

/// The names under which the commands print an [`EvaluationLine`].
#[derive(Serialize)]
#[serde(untagged)]
enum Figures<'a> {
    Classes {
        top1: f64,
        top5: f64,
        n: u64,
        n_correct: u64,
        #[serde(flatten)]
        context: Option<AccuracyContext>,
        #[serde(flatten)]
        settings: Option<KnnSettings>,
        #[serde(skip_serializing_if = "<[_]>::is_empty")]
        folds: &'a [f64],
    },
    Masks {
        #[serde(flatten)]
        masks: &'a Segmentation,
        n: u64,
        n_training: u64,
        pixels: Option<u32>,
        classes: &'a [ClassIou],
    },
}

impl Measurement {
    /// Keeps four decimals of each accuracy.
    pub fn round(&mut self) {
        let line = &mut self.line;
        let Some(context) = &mut line.context else {
            return;
        };

        let mut shares = vec![
            &mut line.top1,
            &mut line.top5,
            &mut context.standard_error,
            &mut context.mean_class_top1,
            &mut context.largest_class_share,
        ];
        if let Some(against) = &mut self.against {
            let (Score::Top1(other) | Score::Miou(other)) = &mut against.other;
            shares.extend([other, &mut against.standard_error]);
        }
        for share in shares.into_iter().chain(&mut line.breakdown.folds) {
            *share = (*share * 1e4).round() / 1e4;
        }
    }
}

/// For a terminal.
impl fmt::Display for Measurement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let line = &self.line;
        let name = line.method.figure_name();
        let images = counted(line.n_images, "image");
        let place = self
            .val
            .as_ref()
            .map_or_else(String::new, |val| format!(" in {val}"));
        let context = line.context_clause();
        write!(
            f,
            "{name} {:.1} % on {images}{place}{context}",
            100.0 * line.score()
        )
    }
}

impl Against {
    pub(super) fn of(own: &EvaluationLine, other: &EvaluationLine, name: &Path) -> anyhow::Result<Self> {
        let name = name.display();
        let unlike = || format!("{name} cannot read the same images; give both the same --bands and --range");
        let difference = own.difference_from(other).with_context(unlike)?;
        let (change, relation) = match difference.is_measurable(1) {
            true if difference.gain < 0.0 => (Change::Worse, "is worse than"),
            true if own.is_inflated() => (Change::Unknown, "scores higher, perhaps through duplicates, than"),
            true => (Change::Better, "is better than"),
            false => (Change::NotMeasurable, "does not differ measurably from"),
        };

        let (unit, score) = match &other.segmentation {
            Some(masks) => ("mIoU ", Score::Miou(masks.miou)),
            None => ("", Score::Top1(other.top1)),
        };
        let [ours, theirs] = [own, other].map(|line| 100.0 * line.score());
        let mut text =
            format!("the encoder {relation} {name}: {unit}{ours:.1} % against {theirs:.1} % ({difference})");
        if change == Change::NotMeasurable {
            let points = 100.0 * own.resolution(difference).clamp(0.01, 1.0);
            text += &format!(
                "; {} images cannot reveal a difference below {points:.0} points",
                own.n_images
            );
        }

        Ok(Self {
            other: score,
            standard_error: difference.standard_error,
            change,
            text,
        })
    }
}

fn figures<S: Serializer>(line: &EvaluationLine, serializer: S) -> Result<S::Ok, S::Error> {
    let figures = match &line.segmentation {
        None => Figures::Classes {
            top1: line.top1,
            top5: line.top5,
            n: line.n_images,
            n_correct: line.n_correct,
            context: line.context,
            settings: line.settings,
            folds: &line.breakdown.folds,
        },
        Some(masks) => Figures::Masks {
            masks,
            n: line.n_images,
            n_training: line.n_memory,
            pixels: line.pixels,
            classes: &line.breakdown.classes,
        },
    };
    figures.serialize(serializer)
}
