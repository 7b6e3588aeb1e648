//! How the views of an image are drawn.

use serde::{Deserialize, Serialize};

use super::keys::{Key, keys};
use super::{Framing, Recipe, key};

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

keys! {
    /// A view: RandomResizedCrop → jitter → blur → greyscale → flips → turn → solarize → normalise. The defaults are as published.
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    pub struct Augment = "augment." in augment {
        /// Share of the image's area in a crop.
        crop_area: [f64; 2] = [0.08, 1.0] => OF_METHOD, bounds: 1e-3..=1.0, is_range: true;
        /// Width / height of a crop, log-uniform.
        crop_ratio: [f64; 2] = [0.75, 4.0 / 3.0] => OF_METHOD, bounds: 0.1..=10.0, is_range: true;
        /// The part of an elongated image that its views come from; "none": as torchvision, which falls back to the centre; "random": a
        /// window of at most crop_ratio, or with a frozen teacher one of the next two; "tiles": nearly square tiles, which take turns;
        /// "whole": all of it, squeezed.
        windows: Windows = Windows::None => OF_METHOD, continued: Renewed;
        /// Probability of colour jitter.
        jitter_p: f64 = 0.8 => OF_METHOD, bounds: SHARE;
        /// The factor is uniform in 1 ± brightness.
        brightness: f64 = 0.4 => OF_METHOD, bounds: SHARE, idle: without_jitter;
        /// The factor is uniform in 1 ± contrast.
        contrast: f64 = 0.4 => OF_METHOD, bounds: SHARE, idle: without_jitter;
        /// The factor is uniform in 1 ± saturation.
        saturation: f64 = 0.2 => OF_METHOD, bounds: SHARE, idle: without_jitter;
        /// The shift is uniform in ± hue; 1 is a full turn.
        hue: f64 = 0.1 => OF_METHOD, bounds: 0.0..=0.5, idle: without_jitter;
        /// Probability of Gaussian blur, for view 1 and view 2.
        blur_p: [f64; 2] = [1.0, 0.1] => OF_METHOD, bounds: SHARE;
        /// σ of the blur in pixels of the view, uniform.
        blur_sigma: [f64; 2] = [0.1, 2.0] => OF_METHOD, bounds: 0.0..=100.0, is_range: true;
        /// Probability of greyscale.
        grayscale_p: f64 = 0.2 => OF_METHOD, bounds: SHARE;
        /// Probability of a horizontal flip.
        flip_p: f64 = 0.5 => OF_METHOD, bounds: SHARE;
        /// Probability of a vertical flip; 0.5 for images without an "up".
        vertical_flip_p: f64 = 0.0 => OF_METHOD, bounds: SHARE;
        /// Probability of a turn by 0, 90, 180 or 270 degrees, each as likely; 1.0 for images without an "up".
        quarter_turn_p: f64 = 0.0 => OF_METHOD, bounds: SHARE;
        /// Probability of solarisation, for view 1 and view 2.
        solarize_p: [f64; 2] = [0.0, 0.2] => OF_METHOD, bounds: SHARE;
        /// Of red, green and blue, which normalisation subtracts; `m2t data check` prints your data's.
        mean: [f64; 3] = [0.485, 0.456, 0.406] => OF_METHOD, bounds: SHARE, in_head: Inherited;
        /// Of red, green and blue, by which normalisation divides.
        std: [f64; 3] = [0.229, 0.224, 0.225] => OF_METHOD, bounds: 1e-3..=1.0, in_head: Inherited;
        /// true: evaluations and exports resize an image to a square; a pretrained ViT or ConvNeXt brings this key and the next.
        evaluation_squeezed: bool = false => OF_METHOD, effect: Effect::Evaluation, in_head: Inherited;
        /// Share of the resized image's shorter side that evaluations and exports cut from its centre.
        evaluation_crop: f64 = 0.875 => OF_METHOD, bounds: 0.1..=1.0, effect: Effect::Evaluation, in_head: Inherited;
    }
}

impl Augment {
    /// Returns the part of an image that evaluations and exports see.
    pub fn framing(&self) -> Framing {
        Framing {
            is_squeezed: self.evaluation_squeezed,
            crop: self.evaluation_crop,
        }
    }
}

fn without_jitter(recipe: &Recipe) -> Option<&'static Key> {
    key::augment::jitter_p.when(recipe.augment.jitter_p == 0.0)
}
