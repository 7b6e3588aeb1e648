//! Whether an encoder has lost features since step 0.
//!
//! Spread and rank depend on the images and the network as much as on training: any encoder gives the shots of a fixed camera nearly
//! the same features. So every threshold lies below the measures of the start, and only a run that has not recorded them gets
//! fixed ones. The thresholds are heuristics; see `docs/evaluation.md`.

use crate::Recipe;
use crate::quality::{EFFECTIVE_RANK, FEATURE_SPREAD, IMAGE_SPREAD, Measures, UNCALIBRATED_RANK};

/// Features with less spread are collapsed, if they also have less than [`KEPT_SPREAD`].
const LEAST_SPREAD: f64 = 0.1;
/// So are features with a lower effective rank.
pub(super) const LEAST_RANK: f64 = 3.0;
/// And those whose entropy, the logarithm of the rank, is less than this share of that at step 0. Healthy training
/// raises the rank of a random encoder.
const LEAST_ENTROPY_SHARE: f64 = 0.85;
/// With its initial BatchNorm statistics, a deep random encoder has a rank near 1, because its residual sums grow in one
/// direction. With statistics of the images it has a high rank, of which healthy runs have kept at least 0.74 of the entropy.
const LEAST_ENTROPY_SHARE_OF_CALIBRATED: f64 = 0.5;
/// A pretrained encoder rightly drops the directions that a narrow domain does not need. Healthy runs have kept as little as
/// 0.85 of the entropy, and collapsed ones 0.6 at most: on blood cells, a rank of 79 from 174, and of 16 from 138.
const LEAST_ENTROPY_SHARE_OF_WEIGHTS: f64 = 0.72;
/// LayerNorm does not centre the features over the images, so their common part may grow, which lowers both measures and loses nothing.
/// On blood cells, DINOv2 gains accuracy while its spread falls to 0.09, and its rank to 17 from 77.
const LEAST_SPREAD_WITH_LAYER_NORM: f64 = 0.03;
const LEAST_ENTROPY_SHARE_WITH_LAYER_NORM: f64 = 0.5;

/// These shares of the spread and the rank at step 0 are never a collapse. Training is meant to remove the noise and the lighting
/// by which similar images differ, so their spread may well fall.
const KEPT_SPREAD: f64 = 0.25;
const KEPT_RANK: f64 = 0.8;
/// A start with less spread has nothing to lose.
const NO_SPREAD: f64 = 1e-3;
/// Images with a lower [`IMAGE_SPREAD`] look alike. Photographs have 0.7, blood cells 0.25, and the shots of a fixed camera 0.04.
const VARIED_IMAGES: f64 = 0.2;

#[derive(Clone, Copy, Debug)]
struct Variety {
    spread: f64,
    rank: f64,
}

impl Variety {
    fn of(measures: &Measures) -> Option<Self> {
        Some(Self {
            spread: *measures.get(FEATURE_SPREAD)?,
            rank: *measures.get(EFFECTIVE_RANK)?,
        })
    }

    /// Statistics of images that look alike magnify their noise, which the statistics of augmented views never do. So a calibrated
    /// start counts only in proportion to the variance of such images.
    fn of_start(initial: &Measures) -> Option<Self> {
        let Self { spread, rank } = Self::of(initial)?;
        let share = match initial.get(IMAGE_SPREAD) {
            Some(images) if initial.contains_key(UNCALIBRATED_RANK) => {
                (images / VARIED_IMAGES).powi(2).min(1.0)
            }
            _ => 1.0,
        };
        Some(Self {
            spread: spread * share,
            rank: rank.powf(share),
        })
    }

    /// Returns the rank that shows no loss since `start`. The rank of features that are nearly the same
    /// only follows their spread, so it adds nothing.
    fn kept_rank(self, start: Self, recipe: &Recipe) -> f64 {
        let least = least_spread(recipe);
        if start.spread < 2.0 * least && self.spread < least {
            return 0.0;
        }
        KEPT_RANK * start.rank
    }
}

/// Returns a warning if pretrained weights do not tell images apart that clearly differ. Training is not the cause, so it is no verdict.
pub fn doubt_normalisation(initial: &Measures, recipe: &Recipe) -> Option<String> {
    let spread = *initial.get(FEATURE_SPREAD)?;
    let are_varied = *initial.get(IMAGE_SPREAD)? >= 2.0 * VARIED_IMAGES;
    (recipe.is_from_weights() && are_varied && spread < least_spread(recipe)).then(|| {
        format!(
            "the initial weights give different images nearly the same features (spread {spread:.3}), so they may expect another \
             normalisation; hint: start again with --init WEIGHTS#input=caffe, #input=0..1, or their augment.mean and \
             augment.std, or with #random if they are not pretrained"
        )
    })
}

/// Describes what `measures` show to be lost since the `initial` ones, if anything is.
pub(super) fn lost_features(measures: &Measures, initial: &Measures, recipe: &Recipe) -> Option<String> {
    same_features(measures, initial, recipe).or_else(|| fewer_directions(measures, initial, recipe))
}

pub(super) fn same_features(measures: &Measures, initial: &Measures, recipe: &Recipe) -> Option<String> {
    let now = Variety::of(measures)?;
    let mut least = Variety {
        spread: least_spread(recipe),
        rank: LEAST_RANK,
    };
    if let Some(start) = Variety::of_start(initial) {
        if start.spread < NO_SPREAD {
            return None;
        }
        least.spread = least.spread.min(KEPT_SPREAD * start.spread);
        least.rank = least.rank.min(now.kept_rank(start, recipe));
    }

    let Variety { spread, rank } = now;
    (spread < least.spread || rank < least.rank).then(|| {
        format!("it gives all images nearly the same features (spread {spread:.3}, effective rank {rank:.1})")
    })
}

fn fewer_directions(measures: &Measures, initial: &Measures, recipe: &Recipe) -> Option<String> {
    let now = Variety::of(measures)?;
    let start = Variety::of_start(initial)?;
    let share = if recipe.model.has_layer_norm() {
        LEAST_ENTROPY_SHARE_WITH_LAYER_NORM
    } else if recipe.is_from_weights() {
        LEAST_ENTROPY_SHARE_OF_WEIGHTS
    } else {
        LEAST_ENTROPY_SHARE
    };
    let least_rank = match initial.get(UNCALIBRATED_RANK) {
        Some(uncalibrated) => {
            let of_calibrated = start.rank.powf(LEAST_ENTROPY_SHARE_OF_CALIBRATED);
            of_calibrated.max(uncalibrated.min(start.rank).powf(share))
        }
        None => start.rank.powf(share),
    };

    (now.rank < least_rank.min(now.kept_rank(start, recipe))).then(|| {
        format!(
            "its features vary in far fewer directions than at the start (effective rank {:.1}, from {:.1})",
            now.rank, initial[EFFECTIVE_RANK]
        )
    })
}

fn least_spread(recipe: &Recipe) -> f64 {
    if recipe.model.has_layer_norm() {
        LEAST_SPREAD_WITH_LAYER_NORM
    } else {
        LEAST_SPREAD
    }
}
