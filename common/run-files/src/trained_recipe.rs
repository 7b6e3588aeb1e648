//! The recipe and the data set with which a run has trained, as its checkpoints and its ledger record them.

use std::path::Path;

use m2t_common::protocol::machine::DatasetInfo;
use m2t_common::records::ownership::{Contradiction, Ownership};
use m2t_common::{Recipe, Step};

use crate::checkpoints::{CheckpointFolder, Listing, read_manifest};
use crate::{METRICS, Warnings};

/// Returns the recipe with which the run in `folder` has begun. Returns `None` if there is no run, or one with neither a
/// checkpoint nor a step, which starts again.
pub fn begun_recipe(folder: &Path) -> Option<Recipe> {
    if let Some(recipe) = checkpoint_recipe(folder) {
        return Some(recipe);
    }

    let mut warnings = Warnings::default();
    let recipe = crate::recipe(folder, &mut warnings)?.recipe?;
    let has_metrics = folder.join(METRICS).metadata().is_ok_and(|file| file.len() > 0);
    // Steps that were undone count too, because they can be restored.
    let has_steps = crate::account(folder, &mut warnings)
        .is_some_and(|run| run.ledger.end() > Step(0) || run.undone.is_some() || run.counts_upto.is_some());
    (has_metrics || has_steps).then_some(recipe)
}

/// Returns the recipe of a checkpoint, or of the newest that a run has written. Unlike `recipe.json`, it has the ranges that
/// were measured.
pub fn checkpoint_recipe(folder: &Path) -> Option<Recipe> {
    // The journal would only tell apart checkpoints of one recipe and data set.
    let Listing(mut all) = CheckpointFolder::of(folder).list_by_ledger().unwrap_or_default();

    // If all of them have another recipe, `recipe.json` may have been edited.
    let may_be_edited = Ownership::Foreign(Contradiction::Recipe);
    all.retain(|listed| !listed.ownership.is_foreign() || listed.ownership == may_be_edited);
    all.sort_by_key(|listed| listed.ownership != may_be_edited);

    let newest = all.into_iter().rev().find_map(|listed| listed.manifest);
    let named = || read_manifest(folder).ok();
    newest.or_else(named).map(|manifest| manifest.recipe)
}

/// Returns the data set of the run in `folder`, once that has committed a step.
pub fn trained_data(folder: &Path) -> Option<DatasetInfo> {
    let ledger = crate::account(folder, &mut Warnings::default())?;
    let is_bound = ledger.ledger.end() > Step(0) && !ledger.fingerprint.is_empty();
    is_bound.then_some(DatasetInfo {
        n_samples: ledger.n_samples,
        fingerprint: ledger.fingerprint,
    })
}
