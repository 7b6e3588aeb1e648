//! Provides a run's copy of the teacher of `--distill`, of the encoder of a linear evaluation, or of a loss with large tensors.
//!
//! Trainers read that copy, machines without the output folder fetch it, and the mirror keeps it. The run needs the
//! source again only if the copy is lost. The source must then have the digest in the recipe.

use std::io::Write;
use std::path::Path;

use m2t_common::protocol::manifest::Manifest;
use m2t_common::recipe::EncoderKind;
use m2t_common::recipe::{LossFunction, WeightsOrigin};
use m2t_common::{Recipe, Step, refuse, usage};
use m2t_decision::{EncoderCheckpoint, RunSetup};
use m2t_program::log::warn_user;
use m2t_run_files::health::Defect;
use m2t_run_files::imported::ImportRecord;
use m2t_run_files::{WeightsSource, history, input_file, linear};
use m2t_trainer_client::{Trainer, WeightsReader};

/// The caller has locked `folder`.
pub(crate) fn provide(setup: &RunSetup, folder: &Path) -> anyhow::Result<()> {
    let recipe = &setup.recipe;
    let Some(distill) = &recipe.training.distill else {
        return Ok(());
    };

    let given = setup.teacher.as_ref();
    let own_weights = setup
        .start
        .weights
        .as_ref()
        .filter(|_| recipe.origin() == WeightsOrigin::OwnTeacher);
    let source = given
        .map(|teacher| teacher.source.as_str())
        .or(own_weights.map(WeightsSource::as_str))
        .unwrap_or(&recipe.inputs.teacher);
    if input_file::is_whole(folder, &distill.file()) {
        if given.is_none() && own_weights.is_none() {
            warn_if_changed(source, &distill.digest, folder);
        }
        return Ok(());
    }

    if source.is_empty() || distill.digest.is_empty() {
        refuse!("the recipe has the table [distill], but no teacher; give --distill MODEL");
    }

    let copied = Trainer::installed()?.copy_teacher(source, &distill.digest, folder);
    let shown = folder.display();
    let teacher = copied.map_err(|error| usage!("cannot copy the teacher to {shown}: {error}"))?;

    // Only `m2t train` has compared a file of features with the images.
    for warning in &given.unwrap_or(&teacher).warnings {
        warn_user(warning);
    }
    tracing::info!("the run distils {source}");
    Ok(())
}

/// Copies the file of a loss with large tensors, and points the recipe to the copy. The caller has locked `folder`.
pub(crate) fn provide_loss(recipe: &mut Recipe, folder: &Path) -> anyhow::Result<()> {
    let Some(file) = recipe.input_file().filter(|_| recipe.method().has_program()) else {
        return Ok(());
    };

    let copy = folder.join(&file.name);
    let source = std::mem::replace(&mut recipe.inputs.loss_tensors, copy.clone());
    if input_file::is_whole(folder, &file) {
        return Ok(());
    }

    let shown = source.display();
    let content = m2t_system::read_at_most(&source, LossFunction::MOST_FILE_BYTES)
        .map_err(|error| usage!("cannot read the loss {shown}: {error}; give its file with --loss"))?;
    if blake3::hash(&content).to_string() != file.digest {
        refuse!("{shown} is not the file of the recipe's loss; give that with --loss");
    }
    Ok(m2t_system::replace_own_file(&copy, |copy| {
        copy.write_all(&content)
    })?)
}

/// The caller has locked `folder`.
pub(crate) fn provide_encoder(recipe: &Recipe, folder: &Path) -> anyhow::Result<()> {
    let source = recipe.inputs.encoder.to_string_lossy();
    let shown = folder.display();
    let mut copy = linear::whole_copy(folder, recipe);
    if copy.is_none() {
        let original = EncoderCheckpoint::open(&WeightsSource::parse(&source))
            .map_err(|error| usage!("{shown} has no valid copy of its encoder: {error}"))?;
        let is_used = recipe
            .training
            .linear
            .as_ref()
            .is_some_and(|head| head.side != EncoderKind::Random);
        if is_used && let Some(defect) = Defect::of_checkpoint(&original.folder, &original.manifest, None) {
            warn_user(&defect.warning(&recipe.inputs.encoder));
        }

        if original.manifest.step == Step(0) {
            let import = ImportRecord::of_checkpoint(&original.folder);
            import
                .iter()
                .flat_map(|import| &import.warnings)
                .for_each(|warning| warn_user(warning));
        }

        let manifest = Manifest {
            recipe: history::recipe_of(&original.folder, &original.manifest),
            ..*original.manifest.clone()
        };
        linear::copy_encoder(&original.folder, &manifest, folder)
            .map_err(|error| usage!("cannot copy the encoder {source} to {shown}: {error}"))?;
        copy = linear::whole_copy(folder, recipe);
    }

    let Some(manifest) = copy else {
        refuse!(
            "{source} is damaged or has changed; restore it, or evaluate another checkpoint in another folder"
        );
    };
    tracing::info!("evaluating the encoder at step {}, from {source}", manifest.step);
    Ok(())
}

/// The run needs its source no longer, so one that is gone is not worth a word.
fn warn_if_changed(source: &str, digest: &str, folder: &Path) {
    if !WeightsSource::parse(source).location().exists() {
        return;
    }

    let now = Trainer::installed()
        .ok()
        .map(|trainer| trainer.describe_teacher(source, None));
    if !matches!(now, Some(Ok(teacher)) if teacher.digest == digest) {
        warn_user(&format!(
            "{source} has changed since the run in {} began with it, and that run keeps the old teacher; to distil the new \
             one, name another folder with --output",
            folder.display()
        ));
    }
}
