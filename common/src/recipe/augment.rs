//! How the views of an image are drawn, and where they are computed.

use serde::{Deserialize, Serialize};

use super::distillation::{is_usual_crop, usual_crop};
use super::{Framing, presets};

/// Where views are computed. The variants round differently, so the choice is part of a recipe's digest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AugmentOn {
    /// On the loader's threads.
    #[default]
    Cpu,
    /// The crop on the loader's threads; jitter, blur, greyscale, flips, turn, solarisation and normalisation
    /// on the trainer's device, one batch at a time.
    Device,
}

impl AugmentOn {
    /// Returns whether this is the default, which serde skips so that digests of older recipes do not change.
    pub(super) fn is_cpu(&self) -> bool {
        *self == Self::Cpu
    }
}

/// The parts of an elongated image that its views come from, if they are the same in every run. A frozen teacher has a target
/// for each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FixedWindows {
    /// [`Augment::crop_window`] decides.
    #[default]
    None,
    /// Nearly square tiles, which take turns from epoch to epoch.
    Tiles,
    /// The whole image, squeezed to a square.
    Whole,
}

impl FixedWindows {
    /// Returns whether this is the default, which serde skips so that digests of older recipes do not change.
    pub fn is_none(&self) -> bool {
        *self == Self::None
    }
}

/// A view: RandomResizedCrop → jitter → blur → greyscale → flips → turn → solarize → normalise.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Augment {
    /// Share of the image's area in a crop: minimum and maximum.
    pub crop_area: [f64; 2],
    /// Width / height of a crop, log-uniform: minimum and maximum.
    pub crop_ratio: [f64; 2],
    /// Whether the views of an elongated image come from a random window, which is no more elongated than `crop_ratio`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub crop_window: bool,
    /// Takes the place of `crop_window`.
    #[serde(default, skip_serializing_if = "FixedWindows::is_none")]
    pub fixed_windows: FixedWindows,
    /// Probability of colour jitter.
    pub jitter_p: f64,
    /// The brightness factor is uniform in 1 ± this value.
    pub brightness: f64,
    /// The contrast factor is uniform in 1 ± this value.
    pub contrast: f64,
    /// The saturation factor is uniform in 1 ± this value.
    pub saturation: f64,
    /// The hue shift is uniform in ± this value; 1 is a full turn.
    pub hue: f64,
    /// Probability of Gaussian blur, for each view.
    pub blur_p: [f64; 2],
    /// σ of the blur in pixels of the view, uniform: minimum and maximum.
    pub blur_sigma: [f64; 2],
    /// Probability of greyscale.
    pub grayscale_p: f64,
    /// Probability of a horizontal flip.
    pub flip_p: f64,
    /// Probability of a vertical flip.
    #[serde(default, skip_serializing_if = "is_never")]
    pub vertical_flip_p: f64,
    /// Probability of a turn by 0 to 3 quarters, each as likely.
    #[serde(default, skip_serializing_if = "is_never")]
    pub quarter_turn_p: f64,
    /// Probability of solarisation, for each view.
    pub solarize_p: [f64; 2],
    /// Mean of the red, green and blue values that normalisation subtracts, 0 to 1.
    #[serde(default = "imagenet_mean", skip_serializing_if = "is_imagenet_mean")]
    pub mean: [f64; 3],
    /// Standard deviation of the red, green and blue values, by which normalisation divides.
    #[serde(default = "imagenet_std", skip_serializing_if = "is_imagenet_std")]
    pub std: [f64; 3],
    /// Whether evaluations and exports resize an image to a square, and not in proportion.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub evaluation_squeezed: bool,
    /// The share of the resized image's shorter side that evaluations and exports cut from its centre.
    #[serde(default = "usual_crop", skip_serializing_if = "is_usual_crop")]
    pub evaluation_crop: f64,
}

/// Default of `mean` and `std`. Serde skips it, so that digests of older recipes do not change.
const IMAGENET: [[f64; 3]; 2] = [[0.485, 0.456, 0.406], [0.229, 0.224, 0.225]];

/// Serde skips such a probability, so that digests of older recipes do not change.
fn is_never(probability: &f64) -> bool {
    *probability == 0.0
}

fn imagenet_mean() -> [f64; 3] {
    IMAGENET[0]
}

fn imagenet_std() -> [f64; 3] {
    IMAGENET[1]
}

fn is_imagenet_mean(mean: &[f64; 3]) -> bool {
    *mean == IMAGENET[0]
}

fn is_imagenet_std(std: &[f64; 3]) -> bool {
    *std == IMAGENET[1]
}

impl Augment {
    /// Returns the part of an image that evaluations and exports see.
    pub fn framing(&self) -> Framing {
        Framing {
            is_squeezed: self.evaluation_squeezed,
            crop: self.evaluation_crop,
        }
    }

    /// Returns the built-in defaults, which are as published.
    pub fn published() -> Self {
        let views = presets::defaults()["augment"].clone().try_into();
        views.expect("the built-in defaults have every key of the two views")
    }
}
