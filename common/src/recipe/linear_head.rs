//! Linear evaluation as a run: it trains a linear head on a frozen encoder, as published, or a grid of heads at once.
//!
//! It is an ordinary recipe because it needs the same fault tolerance as pretraining. Ranks, placement,
//! all-reduce, checkpoints and the ledger do not depend on what is trained.

use serde::{Deserialize, Serialize};

use super::is_default;
use super::key;
use super::keys::keys;
use super::validate::{Checked, Validator};
use crate::recipe::{EncoderKind, Recipe};

keys! {
    /// The table `[linear]`. The encoder's path is among the [`super::Inputs`], because only its digest affects the result.
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    pub struct LinearHead = "linear." in training.linear {
        /// The frozen encoder: "teacher", "student" or "random"; --side sets it.
        side: EncoderKind = EncoderKind::Teacher => OF_STATE, in_head: Given;
        /// Digest of the state that contains the encoder, as `m2t checkpoint digest` prints it. A start fills it in.
        #[serde(default)]
        digest: String = String::new() => OF_STATE, in_head: Given;
        /// Number of classes, which is the number of folders of the data set. A start fills it in.
        #[serde(default, skip_serializing_if = "is_default")]
        classes: u32 = 0 => OF_STATE, bounds: 2.0..=1_048_576.0, in_head: Given;
        /// Epochs that draw new views; later ones repeat these views, with cached features; --cache-features sets it; 0: all, as
        /// published.
        #[serde(default, skip_serializing_if = "is_default")]
        draws: u32 = 0 => OF_STATE, bounds: 0.0..=1_048_576.0;
        /// A grid has a head for each of these multiples of the learning rate. Without any, the head is the published one.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        rates: Vec<f64> = Vec::new() => OF_STATE, bounds: 1e-9..=1e6;
        /// Whether a grid on a ViT has each head once more, with the mean of the patches as a further input.
        #[serde(default, skip_serializing_if = "is_default")]
        patches: bool = false => OF_STATE;
    }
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
                key::linear::rates,
                &[],
                format!("must be at most {} ascending numbers", Self::MOST_RATES),
            );
        }
        if self.patches && !(self.is_grid() && recipe.model.is_vit()) {
            return check.refuse(
                key::linear::patches,
                &[],
                "needs a grid of heads on a ViT; leave out the key",
            );
        }
        if self.side.is_reference() {
            return check.refuse(
                key::linear::side,
                &[],
                "must be \"teacher\", \"student\" or \"random\"",
            );
        }
        Ok(())
    }
}
