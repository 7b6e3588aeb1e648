//! The output folder of an evaluation: which one it continues in, and which it must leave alone.

use std::path::Path;

use m2t_common::{Recipe, Step, UsageError, usage};
use m2t_run_files::{Warnings, account};

use crate::train::options::folder_in_outputs;

/// Returns `usual`, unless this evaluation was begun only under the name `former`.
pub(super) fn choose_name(usual: String, former: String, recipe: &Recipe) -> String {
    let begun = |name: &str| begun_with(&folder_in_outputs(name).ok()?);
    let is_same = |before: Recipe| before.name == recipe.name && difference(&before, recipe).is_none();
    if begun(&usual).is_some() || !begun(&former).is_some_and(is_same) {
        return usual;
    }

    m2t_program::log::write_stderr(&format!(
        "m2t: outputs/{former} holds this evaluation; continuing there"
    ));
    former
}

/// Refuses a folder with results of another encoder or of other images.
pub(super) fn refuse_another_evaluation(folder: &Path, recipe: &Recipe) -> Result<(), UsageError> {
    let before = begun_with(folder);
    let Some(other) = before.and_then(|before| difference(&before, recipe)) else {
        return Ok(());
    };
    Err(usage!(
        "{} holds an evaluation {other}; give this one a folder of its own with --output or --experiment-name",
        folder.display()
    ))
}

/// Returns the recipe of the run in `folder`, if it has taken a step.
fn begun_with(folder: &Path) -> Option<Recipe> {
    let mut warnings = Warnings::default();
    if account(folder, &mut warnings)?.ledger.end() == Step(0) {
        return None;
    }
    m2t_run_files::recipe(folder, &mut warnings)?.recipe
}

/// Says what else the evaluation `before` measures.
fn difference(before: &Recipe, recipe: &Recipe) -> Option<&'static str> {
    if before.training.linear != recipe.training.linear {
        Some("of another state of the encoder")
    } else if before.run.evaluate_on != recipe.run.evaluate_on {
        Some("on other held-out images")
    } else {
        None
    }
}
