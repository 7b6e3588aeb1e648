//! `--init`: a run that begins with pretrained weights.
//!
//! `m2t read import` writes them as the checkpoint of step 0, from which the run continues like any other. The run's record
//! of them is written first, and then journalled. A run that has the record and no checkpoint imports the same weights
//! again: at its start, or when the core asks for them.

use std::fs;
use std::path::Path;

use anyhow::Context;
use m2t_common::protocol::manifest::CheckpointName;
use m2t_common::protocol::report::CheckpointReport;
use m2t_common::recipe::EncoderStatistics;
use m2t_common::recipe::facts::Pretrained;
use m2t_common::records::ledger::InitialWeights;
use m2t_common::{Recipe, Step, UsageError, refuse, usage};
use m2t_decision::{NewBranch, RunSetup, Way};
use m2t_program::log::warn_user;
use m2t_run_files::checkpoints::{CheckpointFolder, VerifyDepth};
use m2t_run_files::imported::ImportRecord;
use m2t_run_files::{
    IMPORTED, INIT, InitRecord, WeightsSource, begun_recipe, branch_start, if_found, imported_weights,
};
use m2t_trainer_client::{Trainer, TrainerError};

use crate::checkpoints::found;
use crate::output::replace;

pub(crate) fn has_whole_checkpoint(folder: &Path) -> std::io::Result<bool> {
    let checkpoints = CheckpointFolder::of(folder);
    let is_whole = |name: &CheckpointName| checkpoints.whole(name, VerifyDepth::Bytes).is_ok();
    Ok(checkpoints.list()?.own_and_undone().iter().rev().any(is_whole))
}

/// Gives a new branch its first checkpoint. The caller has locked `folder`.
pub(crate) fn branch(setup: &RunSetup, folder: &Path) -> anyhow::Result<()> {
    if matches!(setup.start.way, Way::Begin(_)) {
        branch_start::forget(folder)?;
    }
    let Some(NewBranch { checkpoint, point }) = &setup.branch else {
        return Ok(());
    };
    if begun_recipe(folder).is_some() {
        refuse!(
            "another run has just begun in {}; use another output folder",
            folder.display()
        );
    }

    branch_start::begin(checkpoint, point, &setup.recipe, folder).map_err(|error| {
        usage!(
            "cannot copy {} to {}: {error}",
            checkpoint.display(),
            folder.display()
        )
    })?;
    tracing::info!("the run branches from {point}");
    Ok(())
}

/// Restores the record of a run that has a checkpoint.
pub(crate) fn keep(record: &InitRecord, folder: &Path) -> anyhow::Result<()> {
    warn_if_changed(record, folder);
    write_record(record, folder)
}

/// Writes the checkpoint of step 0, from the `copy` of the weights if the command gave one. The caller has locked `folder`.
pub(crate) fn import(
    record: &InitRecord,
    copy: Option<&WeightsSource>,
    recipe: &Recipe,
    folder: &Path,
) -> anyhow::Result<()> {
    write_first_checkpoint(record, copy, recipe, folder)?;
    for warning in ImportRecord::of(folder)
        .into_iter()
        .flat_map(|import| import.warnings)
    {
        warn_user(&warning);
    }

    tracing::info!(
        "the run begins with the {} of {}",
        recipe.model.name(),
        record.source
    );
    Ok(())
}

/// Writes the checkpoint of step 0 for a run that has lost all others, and verifies it.
pub(crate) fn import_again(
    weights: InitialWeights,
    copy: Option<&WeightsSource>,
    recipe: &Recipe,
    folder: &Path,
) -> anyhow::Result<CheckpointReport> {
    let record = InitRecord::of_weights(weights).context("--init did not give them")?;
    write_first_checkpoint(&record, copy, recipe, folder)?;
    let name = CheckpointName::new(Step(0));
    let manifest = CheckpointFolder::of(folder).inspect(&name, recipe, VerifyDepth::Bytes)?;
    Ok(found(name, manifest).report)
}

/// Returns the weights with which the run in `folder` began, as far as its files name any.
pub(crate) fn weights_of(folder: &Path) -> Option<InitialWeights> {
    let given = InitRecord::read(folder).ok().flatten();
    given
        .map(InitialWeights::from)
        .or_else(|| imported_weights(folder))
}

/// Refuses a new run that lacks its backbone, and warns of one whose statistics would stay those of a random encoder.
pub(crate) fn check_without_weights(
    recipe: &Recipe,
    folder: &Path,
    record: Option<&InitRecord>,
) -> Result<(), UsageError> {
    let has_state = CheckpointFolder::of(folder)
        .list_by_ledger()
        .is_ok_and(|listing| !listing.own_and_undone().is_empty());
    if record.is_some() || has_state {
        return Ok(());
    }
    if recipe.trains_backbone() {
        refuse!(
            "the recipe trains the backbone {}, which {} does not hold; give its file with --init",
            recipe.model.name(),
            folder.display()
        );
    }

    let statistics = recipe.training.warm_start.encoder_statistics;
    if statistics != EncoderStatistics::Batch {
        tracing::warn!(
            "encoder_statistics = \"{statistics}\" without pretrained weights leaves the encoder without normalisation; give --init, or leave the key out"
        );
    }
    Ok(())
}

/// The run needs its source no longer, so neither one that is gone nor a hub that is away is worth a word.
fn warn_if_changed(record: &InitRecord, folder: &Path) {
    let source = &record.source;
    let import = ImportRecord::of(folder);
    let has_features = |now: &Pretrained| import.as_ref().is_some_and(|import| import.has_features_of(now));
    let stated = import.as_ref().map_or(&[][..], |import| &import.sets);
    let change =
        match Trainer::installed().and_then(|trainer| trainer.describe_weights_offline(source.as_str())) {
            Ok(now) if now.blake3 != record.blake3 && !has_features(&now) => "has changed",
            // Its digest, which is among the keys, covers the unused tensors too.
            Ok(now) if now.blake3 != record.blake3 => return,
            Ok(now) if !stated.is_empty() && now.sets != stated => "has changed its normalisation",
            Err(TrainerError::Failed(_)) if source.location().exists() => "has changed or become unreadable",
            Ok(_) | Err(_) => return,
        };

    warn_user(&format!(
        "{source} {change} since the run in {} began with it, and that run keeps the old weights; to train from the new ones, \
         name another folder with --output",
        folder.display()
    ));
}

fn write_first_checkpoint(
    record: &InitRecord,
    copy: Option<&WeightsSource>,
    recipe: &Recipe,
    folder: &Path,
) -> anyhow::Result<()> {
    let scratch = folder.join(".init");
    if_found(fs::remove_dir_all(&scratch))?;
    let imported = import_into(&scratch, copy.unwrap_or(&record.source).as_str(), recipe)
        .and_then(|()| adopt(&scratch.join("run"), record, folder));
    // What is left there is removed by the next import.
    let _ = fs::remove_dir_all(&scratch);
    imported
}

/// Writes `init.json` unless it holds `record`.
fn write_record(record: &InitRecord, folder: &Path) -> anyhow::Result<()> {
    if InitRecord::read(folder).ok().flatten().as_ref() != Some(record) {
        replace(&folder.join(INIT), &serde_json::to_vec_pretty(record)?)?;
    }
    Ok(())
}

fn import_into(scratch: &Path, source: &str, recipe: &Recipe) -> anyhow::Result<()> {
    let file = scratch.join("recipe.json");
    let written = fs::create_dir(scratch).and_then(|()| fs::write(&file, serde_json::to_vec(recipe)?));
    written.with_context(|| format!("could not write {}", file.display()))?;

    let imported = Trainer::installed()?.import_encoder(source, &file, &scratch.join("run"));
    Ok(imported.map_err(UsageError::of)?)
}

/// Moves an imported run's first checkpoint into `folder`, in place of a damaged one.
fn adopt(run: &Path, record: &InitRecord, folder: &Path) -> anyhow::Result<()> {
    if imported_weights(run).is_none_or(|imported| imported.blake3 != record.blake3) {
        refuse!(
            "{} has changed since the run in {} began with it; restore it, or give a copy of these weights with --init",
            record.source,
            folder.display()
        );
    }

    write_record(record, folder)?;
    let name = CheckpointName::new(Step(0));
    let checkpoints = CheckpointFolder::of(folder);
    // The account of the first import stays, because the mirror compares it with its own.
    let is_repeated = begun_recipe(folder).is_some()
        && imported_weights(folder).is_some_and(|own| own.blake3 == record.blake3);
    let kept = ImportRecord::of(if is_repeated { folder } else { run });
    let form = kept
        .and_then(|own| own.form_file())
        .filter(|name| run.join(name).exists());
    let mut names = form
        .into_iter()
        .chain((!is_repeated).then(|| IMPORTED.to_owned()));
    let noted = names.try_for_each(|name| fs::rename(run.join(&name), folder.join(&name)));
    let moved = noted.and_then(|()| checkpoints.take_from(&CheckpointFolder::of(run), &name));
    moved.with_context(|| format!("could not write {}", checkpoints.path(&name).display()))
}
