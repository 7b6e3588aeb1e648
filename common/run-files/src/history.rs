//! Reads the history of an encoder. Its recipe has most of it, and the run's other records have the rest.

use std::path::Path;

use m2t_common::Recipe;
use m2t_common::Step;
use m2t_common::protocol::manifest::Manifest;
use m2t_common::recipe::history::{Experiment, FirstWeights, History};
use m2t_common::recipe::schedule::Stretch;

use crate::imported::ImportRecord;
use crate::{InitRecord, Warnings, WeightsSource, branch, linear, upgrade};

/// Returns the history of the run in `folder`, which has this recipe.
pub fn of_run(folder: &Path, recipe: &Recipe) -> History {
    let ledger = crate::account(folder, &mut Warnings::default()).unwrap_or_default();
    let mut history = recipe.history.clone().unwrap_or_else(|| {
        let point = branch::point(folder).ok().flatten();
        History {
            start: first_weights(folder),
            changes: upgrade::changes(point.as_ref(), &ledger.extended, recipe.method()),
            ..History::default()
        }
    });

    // An extension begins a new schedule, so the ledger has only the stretches since the last one.
    if let Some(&since) = ledger.extended.last() {
        history.stretches.retain(|stretch| stretch.from < since);
        history
            .stretches
            .extend(ledger.stretches.iter().filter(|stretch| stretch.from >= since));
    } else if !ledger.stretches.is_empty() {
        history.stretches = ledger.stretches;
    }
    history
}

/// Returns the recipe of a checkpoint with its whole history, as far as the records beside it have that.
pub fn recipe_of(checkpoint: &Path, manifest: &Manifest) -> Recipe {
    let run = linear::run_behind(checkpoint);
    let mut history = of_run(run.as_deref().unwrap_or(checkpoint), &manifest.recipe);
    let fitted_end = manifest.origin.as_ref().and_then(|origin| origin.last_step);
    if run.is_none() && history.stretches.is_empty() {
        history
            .stretches
            .extend(fitted_end.map(|last| Stretch::new(Step(0), last)));
    }

    Recipe {
        history: Some(history),
        ..manifest.recipe.clone()
    }
}

/// Returns all that has made the encoder of a checkpoint.
pub fn experiment_of(checkpoint: &Path, manifest: &Manifest) -> Experiment {
    let data = manifest.origin.as_ref().map_or("", |origin| &origin.data);
    recipe_of(checkpoint, manifest).experiment(manifest.step, data, manifest.n_samples)
}

fn first_weights(folder: &Path) -> Option<FirstWeights> {
    let import = ImportRecord::of(folder)?;
    if import.is_random() {
        return Some(FirstWeights::random(&import.blake3));
    }

    let source = InitRecord::read(folder).ok().flatten().map(|init| init.source);
    let options = source.iter().flat_map(WeightsSource::options);
    let options: String = options.flat_map(|option| ["#", option]).collect();
    let public =
        Some(import.source.as_str()).filter(|name| !name.is_empty() && !Path::new(name).is_absolute());
    Some(FirstWeights::of_file(public, &import.blake3, &options))
}
