//! Distillation: the student learns the features of a frozen model, its teacher, from unlabelled images.
//!
//! The state is that of any pretraining without a predictor. What the state calls its teacher is then only the average of
//! the student, which is evaluated and exported as always.

use serde::{Deserialize, Serialize};

use super::USUAL_PIXELS;
use super::key;
use super::keys::keys;
use super::validate::{Checked, Validator};
use crate::network::BackboneSummary;

keys! {
    /// The table `[distill]`. The teacher's source is among the [`super::Inputs`], because only its digest affects the result.
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    pub struct Distillation = "distill." in training.distill {
        /// BLAKE3 of the run's copy of the teacher. --distill sets it, and `low_dim`.
        digest: String = String::new() => OF_STATE;
        /// Side of the images that the teacher sees; unless you set it, it follows from the teacher's own.
        pixels: u32 = USUAL_PIXELS => OF_METHOD, bounds: PIXELS, continued: Renewed;
        /// How the teacher's images are resized; "centre": in proportion; "squeezed": to a square; "none": it is a file of features.
        view: TeacherView = TeacherView::Centre => OF_METHOD, continued: Renewed;
        /// Share of the resized image's shorter side that the teacher sees.
        crop: f64 = Framing::USUAL.crop => OF_METHOD, bounds: 0.1..=1.0, continued: Renewed;
        /// Share of the loss that compares feature maps; the rest compares pooled features.
        patch_share: f64 = 0.0 => OF_METHOD, bounds: SHARE, continued: Renewed;
    }
}

/// No valid recipe has a NaN.
impl Eq for Distillation {}

/// How an image is resized for the teacher.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TeacherView {
    /// By its shorter side, in proportion.
    #[default]
    Centre,
    /// To a square.
    Squeezed,
    /// The teacher is a file of features, and sees no image.
    None,
}

/// Which part of an image a network with fixed weights sees.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Framing {
    /// Whether the image is resized to a square, and not in proportion.
    pub is_squeezed: bool,
    /// The share of the resized image's shorter side that is cut from its centre.
    pub crop: f64,
}

/// What `m2t-trainer teacher` says about a model.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TeacherFacts {
    /// The model's name on the hub, or an absolute path.
    pub source: String,
    /// See [`Distillation::digest`].
    pub digest: String,
    /// Number of features.
    pub width: u32,
    /// Side of the images that it was made for.
    pub pixels: u32,
    pub view: TeacherView,
    pub crop: f64,
    pub cost: TeacherCost,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backbone: Option<Box<BackboneSummary>>,
    /// As its model card states it; empty if that is not known.
    pub licence: String,
    /// What may give the user other features than they expect.
    pub warnings: Vec<String>,
    /// Why the rows of a file of features may belong to the images of the run that a new one continues.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reused_rows: Option<String>,
}

/// The multiply-adds of a network that cuts an image into patches. A ResNet has patches of one pixel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TeacherCost {
    /// Side of a patch. No image may be smaller.
    pub patch: u32,
    /// Tokens beside those of the patches.
    pub n_other_tokens: u32,
    pub a_token: f64,
    /// For each token that a token attends to.
    pub a_pair: f64,
}

impl Framing {
    /// That of evaluations, unless pretrained weights bring their own: 224 of 256 pixels.
    pub const USUAL: Self = Self {
        is_squeezed: false,
        crop: 0.875,
    };
    /// Shows all of an image, as a feature map needs it.
    pub const WHOLE: Self = Self {
        is_squeezed: true,
        crop: 1.0,
    };

    /// Returns the keys that give a run this framing, as values of `--set`. The usual one needs none.
    pub fn sets(self) -> Vec<String> {
        if self == Self::USUAL {
            return Vec::new();
        }
        vec![
            key::augment::evaluation_squeezed.to(&self.is_squeezed),
            key::augment::evaluation_crop.to(&self.crop),
        ]
    }

    /// Returns the shorter side of the image from which a view of this side is cut.
    pub fn resized_side(self, pixels: u32) -> u64 {
        (f64::from(pixels) / self.crop).round() as u64
    }
}

impl Distillation {
    const PREFIX: &str = "teacher-";
    const SUFFIX: &str = ".safetensors";

    /// The channels of a patch's target, and the most patches along a side of a stored map. Both are part of the result.
    pub const PATCH_WIDTH: i64 = 128;
    pub const MOST_PATCHES: i64 = 16;
    /// The most that the cache stores of a map in float32: 4 bits per value, and three numbers per channel.
    pub const MAP_BYTES: i64 = Self::PATCH_WIDTH * (Self::MOST_PATCHES.pow(2) / 2 + 3 * 4);

    pub fn has_patches(&self) -> bool {
        self.patch_share > 0.0
    }

    /// Returns the name of the teacher's file in the output folder, and in a spool.
    pub fn file_name(&self) -> String {
        Self::file_of_digest(&self.digest)
    }

    pub fn file_of_digest(digest: &str) -> String {
        format!("{}{digest}{}", Self::PREFIX, Self::SUFFIX)
    }

    /// Returns `None` for a file of features.
    pub fn framing(&self) -> Option<Framing> {
        (self.view != TeacherView::None).then_some(Framing {
            is_squeezed: self.view == TeacherView::Squeezed,
            crop: self.crop,
        })
    }

    /// Returns the digest that a file must have, if `name` is that of a teacher's file.
    pub fn digest_of_file(name: &str) -> Option<&str> {
        let digest = name.strip_prefix(Self::PREFIX)?.strip_suffix(Self::SUFFIX)?;
        is_digest(digest).then_some(digest)
    }

    pub(super) fn check(&self, check: &Validator<'_>) -> Checked {
        if self.digest.is_empty() || is_digest(&self.digest) {
            return Ok(());
        }
        let problem = "is not the digest of a teacher; leave it out, and give --distill MODEL";
        check.refuse(key::distill::digest, &[], problem)
    }
}

impl TeacherFacts {
    /// In a file of features, this folder stands for the held-out images, whatever theirs is called.
    pub const HELD_OUT: &str = "held-out/";

    pub(super) fn has_map(&self) -> bool {
        self.view != TeacherView::None
            && self
                .backbone
                .as_ref()
                .is_none_or(|backbone| backbone.feature_map().is_some())
    }

    /// Returns the size nearest to `pixels` that the teacher takes, in whole patches.
    pub(super) fn nearest_size(&self, pixels: u32) -> u32 {
        if let Some(backbone) = &self.backbone {
            return backbone.nearest_size(pixels);
        }

        let patch = self.cost.patch.max(1);
        ((pixels + patch / 2) / patch).max(1) * patch
    }
}

impl TeacherCost {
    /// Returns the multiply-adds to embed one image.
    pub fn at(&self, pixels: u32) -> f64 {
        let n_tokens = f64::from(pixels / self.patch.max(1)).powi(2) + f64::from(self.n_other_tokens);
        n_tokens * (self.a_token + n_tokens * self.a_pair)
    }
}

fn is_digest(text: &str) -> bool {
    blake3::Hash::from_hex(text).is_ok()
}
