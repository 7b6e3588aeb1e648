//! The heads of a linear evaluation: the published one, or a grid.
//!
//! The published head's BatchNorm uses a slice's own images in training. A grid standardises its inputs by their running
//! statistics instead, so that its learning rates suit every encoder, and the size of a slice hardly matters.

use m2t_common::Step;
use m2t_common::network::heads::{Classifier, ClassifierGrid};
use m2t_common::recipe::{LinearHead, Recipe};
use m2t_weights::state_spec::grid_of;
use tch::Tensor;

use super::norm::{BatchNorm, FrozenNorm, Statistics};
use super::{head, product};

/// A step has at least this weight in the running statistics of a grid, which until then are the mean over all steps.
const LEAST_WEIGHT: f64 = 0.01;
/// This share of the mean variance is added to each, or else a feature that is rarely active would get huge values.
const VARIANCE_FLOOR: f64 = 0.01;
const EPSILON: f64 = 1e-12;

#[derive(Debug)]
pub enum LinearHeads {
    Published(Classifier),
    Grid(ClassifierGrid),
}

impl LinearHeads {
    pub fn of(recipe: &Recipe, linear: &LinearHead) -> Self {
        if linear.is_grid() {
            Self::Grid(grid_of(recipe, linear))
        } else {
            Self::Published(Classifier::new(&recipe.model, linear.classes))
        }
    }

    /// Returns the logits [B, classes] of each head in `step`, and the statistics after this slice.
    pub fn train(
        &self,
        features: &Tensor,
        weights: &[Tensor],
        before: &Statistics,
        step: Step,
    ) -> (Vec<Tensor>, Statistics) {
        match self {
            Self::Published(classifier) => {
                let mut norm = BatchNorm::new(before);
                let logits = head::classify(classifier, features, weights, &mut norm);
                (vec![logits], norm.running)
            }
            Self::Grid(_) => {
                let (var, mean) = features.to_kind(before.mean.kind()).var_mean_dim(0, true, false);
                let weight = (1.0 / (step.0 + 1) as f64).max(LEAST_WEIGHT);
                let running =
                    before.with_values(before.mean.lerp(&mean, weight), before.var.lerp(&var, weight));
                (self.logits(features, weights, &running), running)
            }
        }
    }

    /// Returns the logits [n, classes] of each head outside training, where they are affine in the features.
    pub fn logits(&self, features: &Tensor, weights: &[Tensor], statistics: &Statistics) -> Vec<Tensor> {
        let grid = match self {
            Self::Published(classifier) => {
                return vec![head::classify(
                    classifier,
                    features,
                    weights,
                    &mut FrozenNorm { statistics },
                )];
            }
            Self::Grid(grid) => grid,
        };

        let [mean, var] = statistics.layer(grid.norm);
        let scale = (&var + var.mean(None) * VARIANCE_FLOOR + EPSILON).rsqrt();
        let standardised = ((features - mean) * scale).to_kind(features.kind());

        let mut all = Vec::new();
        for (linear, _) in &grid.heads {
            let weight = &weights[linear.weight.0];
            let inputs = standardised.narrow(1, 0, weight.size()[1]);
            all.push(product::linear(&inputs, weight, Some(&weights[linear.bias.0])));
        }
        all
    }
}
