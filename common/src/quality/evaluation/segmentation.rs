//! The mean intersection over union (mIoU) of predicted masks, and its standard error over images.
//!
//! An mIoU is no mean over images, so its error is the jackknife's: it follows from the mIoU without each image. Two encoders
//! are compared by the differences of these values, which pairs the images.

use itertools::Itertools;
use serde::{Deserialize, Serialize};

use super::chance::{self, Difference, shown_error};
use super::outcomes::are_same_images;

/// What every mIoU on boxes comes with.
pub const NOT_MAP: &str = "the labels are boxes painted as masks, so this is not a detector's mAP";
const MILLION: f64 = 1e6;
/// The sign-flip test takes whole numbers, of which this is the largest.
const LEVELS: f64 = 200.0;

/// The pixels of one class in one image, or in several.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClassPixels {
    pub n_labelled: u64,
    pub n_predicted: u64,
    pub n_correct: u64,
}

/// The intersection over union of one class.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ClassIou {
    pub name: String,
    /// `None` if no held-out pixel has the class.
    pub iou: Option<f64>,
}

/// How well a linear probe on the feature map predicts masks.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, derive_more::Display)]
#[display("mIoU {:.1} %", 100.0 * miou)]
pub struct Segmentation {
    /// Mean intersection over union of the classes that the held-out images have, 0 to 1.
    pub miou: f64,
    /// Of `miou`, over images.
    pub standard_error: f64,
    /// Held-out pixels that have a class.
    pub n_pixels: u64,
    /// Whether all labels are boxes.
    pub only_boxes: bool,
    /// Whether each image was held out once, in folds.
    pub is_cross_validated: bool,
    /// Whether the held-out images come from the training split, so that pretraining may have seen them.
    pub is_within_data: bool,
    /// Held-out images that are duplicates of images on which the probe is fitted.
    #[serde(default)]
    pub n_copies: u64,
    /// A hash of the images and their masks. Only results with equal hashes are compared.
    pub images: String,
    /// What each held-out image adds to the mIoU of the others, in millionths. Only in `evaluations.jsonl`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub influences: Vec<i32>,
    /// Why the annotations may not mean what they were taken for. Each is a clause of the verdict.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub caveats: Vec<String>,
}

impl ClassPixels {
    /// Adds up the classes of all `images`.
    pub fn totals(images: &[Vec<Self>]) -> Vec<Self> {
        let mut totals = vec![Self::default(); images.first().map_or(0, Vec::len)];
        for image in images {
            for (total, own) in totals.iter_mut().zip(image) {
                total.n_labelled += own.n_labelled;
                total.n_predicted += own.n_predicted;
                total.n_correct += own.n_correct;
            }
        }
        totals
    }

    /// Returns `None` for a class that no mask has.
    pub fn iou(self) -> Option<f64> {
        let n_either = self.n_labelled + self.n_predicted - self.n_correct;
        (self.n_labelled > 0).then(|| self.n_correct as f64 / n_either as f64)
    }

    fn without(self, part: Self) -> Self {
        Self {
            n_labelled: self.n_labelled - part.n_labelled,
            n_predicted: self.n_predicted - part.n_predicted,
            n_correct: self.n_correct - part.n_correct,
        }
    }
}

impl Segmentation {
    /// Takes the hash of the images, and the pixels of each held-out one by class.
    pub fn of(images: String, pixels: &[Vec<ClassPixels>]) -> Self {
        let totals = ClassPixels::totals(pixels);
        let miou = mean_iou(totals.iter().copied());

        let mut influences = Vec::new();
        for image in pixels {
            let others = totals.iter().zip(image).map(|(total, own)| total.without(*own));
            influences.push(miou - mean_iou(others));
        }

        Self {
            miou,
            standard_error: error_of_mean(&deviations(&influences)),
            n_pixels: totals.iter().map(|class| class.n_labelled).sum(),
            only_boxes: false,
            is_cross_validated: false,
            is_within_data: false,
            n_copies: 0,
            images,
            caveats: Vec::new(),
            influences: influences
                .iter()
                .map(|one| (one * MILLION).round() as i32)
                .collect(),
        }
    }

    /// Returns `None` unless both have the influences of the same images.
    pub fn difference_from(&self, other: &Self) -> Option<Difference> {
        let n_images = self.influences.len();
        if !are_same_images(&self.images, &other.images)
            || n_images != other.influences.len()
            || n_images == 0
        {
            return None;
        }

        let gain = self.miou - other.miou;
        let pairs = self.influences.iter().zip(&other.influences);
        let influences = pairs.map(|(own, other)| (f64::from(*own) - f64::from(*other)) / MILLION);
        let deviations = deviations(&influences.collect_vec());

        let gains = deviations.iter().map(|deviation| gain + deviation);
        let largest = gains.clone().map(f64::abs).fold(1.0 / MILLION, f64::max);
        let levels = gains.map(|gain| (LEVELS * gain / largest).round() as i64);

        // Folds learn from each other's images, which may double the variance.
        let dependence = if self.is_cross_validated {
            std::f64::consts::SQRT_2
        } else {
            1.0
        };
        Some(Difference {
            gain,
            standard_error: dependence * error_of_mean(&deviations),
            chance: Some(chance::one_sided(&levels.collect_vec())),
            n_draws: n_images as u64,
        })
    }

    /// Returns what is needed to judge the mIoU, as the end of a sentence.
    pub fn context_clause(&self) -> String {
        let mut text = String::new();
        if self.is_cross_validated {
            text += ", by cross-validation";
        }
        text.extend(shown_error(self.standard_error).map(|error| format!("; standard error {error}")));
        if self.only_boxes {
            text += &format!("; {NOT_MAP}");
        }
        text
    }
}

fn mean_iou(classes: impl Iterator<Item = ClassPixels>) -> f64 {
    let present = classes.filter_map(ClassPixels::iou).collect_vec();
    // The sum of no numbers is −0.
    present.iter().sum::<f64>().abs() / present.len().max(1) as f64
}

/// Returns the jackknife's pseudo-values less their mean. They vary like independent measurements.
fn deviations(influences: &[f64]) -> Vec<f64> {
    let n = influences.len() as f64;
    let mean = influences.iter().sum::<f64>() / n;
    influences.iter().map(|one| (n - 1.0) * (one - mean)).collect()
}

fn error_of_mean(deviations: &[f64]) -> f64 {
    let n = deviations.len().max(2) as f64;
    let squares: f64 = deviations.iter().map(|one| one * one).sum();
    (squares.abs() / (n * (n - 1.0))).sqrt()
}
