//! Linear evaluation as a run: it trains a linear head on a frozen encoder, as published, or a grid of heads at once.
//!
//! It is an ordinary recipe because it needs the same fault tolerance as pretraining. Ranks, placement,
//! all-reduce, checkpoints and the ledger do not depend on what is trained.

use serde::{Deserialize, Serialize};

use super::validate::{Checked, Validator};
use super::warm_start::is_default;
use crate::recipe::{EncoderKind, Recipe};

/// The table `[linear]`. The encoder's path is in `run.encoder` instead, because only the digest of the
/// encoder affects the result.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LinearHead {
    pub side: EncoderKind,
    /// Digest of the state that contains the encoder, as `m2t checkpoint digest` prints it. Empty in a preset.
    #[serde(default)]
    pub digest: String,
    /// Number of classes, which is the number of folders of the data set. It is 0 until the images are listed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub classes: u32,
    /// Number of epochs that draw new views. Later epochs repeat these views, with cached features. With 0,
    /// as published, every epoch draws new views.
    #[serde(default, skip_serializing_if = "is_default")]
    pub draws: u32,
    /// A grid has a head for each of these multiples of the learning rate. Without any, the head is the published one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rates: Vec<f64>,
    /// Whether a grid on a ViT has each head once more, with the mean of the patches as a further input.
    #[serde(default, skip_serializing_if = "is_default")]
    pub patches: bool,
}

/// One head of a grid.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct GridHead {
    pub rate: f64,
    pub has_patches: bool,
}

impl LinearHead {
    const MOST_RATES: usize = 64;

    pub fn is_grid(&self) -> bool {
        !self.rates.is_empty()
    }

    /// Returns the heads of a grid, in the order of its state.
    pub fn heads(&self) -> impl Iterator<Item = GridHead> {
        let inputs = [false].into_iter().chain(self.patches.then_some(true));
        inputs.flat_map(|has_patches| self.rates.iter().map(move |&rate| GridHead { rate, has_patches }))
    }

    pub(super) fn check(&self, recipe: &Recipe, check: &Validator<'_>) -> Checked {
        if self.rates.len() > Self::MOST_RATES || !self.rates.is_sorted_by(|one, next| one < next) {
            return check.refuse(
                "linear.rates",
                &[],
                format!("must be at most {} ascending numbers", Self::MOST_RATES),
            );
        }
        if self.patches && !(self.is_grid() && recipe.model.is_vit()) {
            return check.refuse(
                "linear.patches",
                &[],
                "needs a grid of heads on a ViT; leave out the key",
            );
        }
        if self.is_grid() && recipe.training.kept_out == 0 {
            return check.refuse(
                "kept_out",
                &[],
                "leaves no images on which a grid's head could be chosen; raise it",
            );
        }
        if self.side.is_reference() {
            return check.refuse(
                "linear.side",
                &[],
                "must be \"teacher\", \"student\" or \"random\"",
            );
        }
        Ok(())
    }
}
