//! The recipe of a run that has begun: the stored one, with what the user gives now. No rule and no default takes part.
//!
//! Whoever continues the run compares the result with its journal, and refuses the keys that may not change.

use toml::Value;

use super::error::RecipeError;
use super::keys::Key;
use super::layers::Layers;
use super::request::{Base, Request};
use super::resolved::{ResolvedRecipe, ValueOrigin};
use super::rules::{batch, warm_up};
use super::{Length, Recipe, Windows, key, presets, written};
use crate::upgrade;

/// A preset that the run began with changes nothing, because its values may have given way. Another one brings the keys in which
/// the two differ.
pub fn resume(stored: &Recipe, request: &Request) -> Result<ResolvedRecipe, RecipeError> {
    let mut before = Layers::of_stored(stored);
    before.base = stored.base.clone().or_else(|| {
        let is_preset = presets::find(&stored.name).is_some();
        upgrade::recipe::assumed_base(&stored.name, is_preset, matches!(request.base, Base::Preset(_)))
    });

    let mut layers = before.clone();
    layers.request(request)?;
    let given = written::typed(&layers)?;

    // A teacher's windows took the place of the random ones.
    if given.augment.windows == Windows::Random && stored.training.distill.is_some() {
        let windows = key::augment::windows.name;
        layers.put(windows, before.text(windows).into(), &ValueOrigin::Stored);
    }

    let mut follow = |key: &Key, value: Value, cause: &str| {
        if !layers.origin(key.name).is_users() {
            layers.put(
                key.name,
                value,
                &ValueOrigin::Followed(format!("follows {cause}")),
            );
        }
    };
    // The warm-up of a timed run is a tenth of a guess, which may exceed the length of its extension.
    if let Length::Epochs(epochs) = given.training.length
        && given.training.length != stored.training.length
        && given.training.warmup_epochs > epochs as f64
    {
        follow(
            key::warmup_epochs,
            warm_up::a_tenth(epochs as f64).into(),
            "epochs",
        );
    }
    // Another world is then refused as such, and not as a batch that does not fit.
    let fitting = batch::nearest_fitting(given.global_batch(), given.training.world.into());
    if fitting != given.global_batch() {
        follow(key::batch, (fitting as i64).into(), "world");
    }
    let [were_given, are_given] = [stored, &given].map(|recipe| recipe.run.annotation_options().are_given());
    if are_given && !were_given && stored.training.linear.is_none() {
        follow(
            key::run::evaluate_masks,
            true.into(),
            "the options for masks or boxes",
        );
    }

    written::finish(layers, &stored.name, &before)
}
