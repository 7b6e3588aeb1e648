//! The settings of a run that begins with pretrained weights (`--init`). `docs/benchmarks.md` has what they gain.

use serde::Deserialize;

use super::tuned_rate::{lr256, rounded};
use super::{Choice, Length, ResolvedRecipe};

/// What `m2t import --describe` says about pretrained weights.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Pretrained {
    /// Of the file with the weights.
    pub blake3: String,
    /// Their network, and their normalisation of images if it is known, as values of `--set`.
    pub sets: Vec<String>,
}

/// The length for which the settings are tuned.
const TUNED_STEPS: f64 = 200.0;
/// The number of steps that a run of some epochs is taken to have, because its data are not known yet.
const ASSUMED_STEPS: u64 = 2000;

impl Pretrained {
    /// Returns the keys with which `resolved` continues from these weights, as values of `--set`. Those that the user
    /// wrote are among them.
    pub fn sets_for(&self, resolved: &ResolvedRecipe) -> Vec<String> {
        let n_steps = match resolved.recipe.training.length {
            Length::Steps(n_steps) => n_steps,
            Length::Epochs(_) => ASSUMED_STEPS,
        };
        let settings = settings(resolved.recipe.global_batch(), n_steps);
        let settings = settings.iter().map(Choice::as_set);
        self.sets.iter().cloned().chain(settings).collect()
    }
}

/// Returns those of `sets` whose keys the user left open.
pub fn left_open(sets: &[String], resolved: &ResolvedRecipe) -> Vec<String> {
    let is_open = |set: &&String| !resolved.is_users(set.split('=').next().unwrap_or_default());
    sets.iter().filter(is_open).cloned().collect()
}

/// Returns the settings for `n_steps` steps of `batch` images.
///
/// The teacher is the result, and also what holds the student near the pretrained weights. It averages over half of the
/// run, and a longer run takes smaller steps, so that it does not end much farther from them.
pub(super) fn settings(batch: u64, n_steps: u64) -> Vec<Choice> {
    let length = (n_steps as f64 / TUNED_STEPS).clamp(1.0, 100.0);
    let by_length = "for pretrained weights and the number of steps";
    vec![
        Choice::new(
            "encoder_statistics",
            "fixed",
            "statistics of augmented views would ruin the encoder",
        ),
        Choice::new(
            "frozen_steps",
            (n_steps / 7).min(30),
            "until the heads give useful gradients",
        ),
        Choice::new("optimizer", "lars", "its steps follow the scale of the weights"),
        Choice::new("trust_coefficient", 0.05, "for pretrained weights"),
        Choice::new("lr256", lr256(0.1, batch), "grows with the root of the batch"),
        Choice::new("encoder_lr_share", rounded(0.2 / length.sqrt()), by_length),
        Choice::new("parameter_momentum", rounded(1.0 - 0.01 / length), by_length),
        Choice::new(
            "weight_decay",
            0.0,
            "fixed statistics would not follow weights that shrink",
        ),
        Choice::new("augment.crop_area", [0.5, 1.0], "for pretrained weights"),
    ]
}
