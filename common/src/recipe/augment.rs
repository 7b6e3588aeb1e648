//! How the views of an image are drawn.

use serde::{Deserialize, Serialize};

use super::{Framing, presets};

/// Has no effect, because views have the same bits wherever they are made. It remains a part of the digests of stored recipes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AugmentOn {
    #[default]
    Cpu,
    Device,
}

/// The part of an elongated image that its views come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Windows {
    /// All of it, as in torchvision, whose crops then fall back to the centre.
    None,
    /// A random window, which is no more elongated than `crop_ratio`.
    Random,
    /// Nearly square tiles, which take turns from epoch to epoch.
    Tiles,
    /// The whole image, squeezed to a square.
    Whole,
}

impl Windows {
    /// Whether they are the same in every run, so that a frozen teacher can have a target for each.
    pub fn are_fixed(self) -> bool {
        matches!(self, Self::Tiles | Self::Whole)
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
    /// The part of an elongated image that its views come from.
    pub windows: Windows,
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
    pub vertical_flip_p: f64,
    /// Probability of a turn by 0 to 3 quarters, each as likely.
    pub quarter_turn_p: f64,
    /// Probability of solarisation, for each view.
    pub solarize_p: [f64; 2],
    /// Mean of the red, green and blue values that normalisation subtracts, 0 to 1.
    pub mean: [f64; 3],
    /// Standard deviation of the red, green and blue values, by which normalisation divides.
    pub std: [f64; 3],
    /// Whether evaluations and exports resize an image to a square, and not in proportion.
    pub evaluation_squeezed: bool,
    /// The share of the resized image's shorter side that evaluations and exports cut from its centre.
    pub evaluation_crop: f64,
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
