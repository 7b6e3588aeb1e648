//! `RUN#continue`: what a new run takes from an earlier one besides the encoder.

use std::path::Path;

use itertools::Itertools;
use m2t_common::protocol::manifest::Manifest;
use m2t_common::recipe::facts::EarlierRun;
use m2t_data::run_lists::BoundData;
use m2t_data::{Cache, Index, Opener};
use m2t_run_files::checkpoints::run_of;
use m2t_run_files::imported::{ImportRecord, model_name};
use m2t_run_files::{DataLocation, checkpoint_recipe, trained_data};

use super::selection::{OWN, PUBLISHED};
use crate::features::{FeatureFile, FeaturesError};
use crate::loss_file;
use crate::source_tensors::{SourceTensors, take_prefix};

pub(super) fn earlier_run(manifest: &Manifest, checkpoint: &Path) -> EarlierRun {
    let mut recipe = manifest.recipe.clone();
    if let Some(copy) = loss_file::find(&recipe, checkpoint) {
        recipe.inputs.loss_tensors = copy;
    }

    let teacher = recipe.training.distill.as_ref().map(|distill| {
        match run_of(checkpoint).filter(|run| m2t_run_files::input_file::is_whole(run, &distill.file())) {
            Some(run) => run.join(distill.file_name()).to_string_lossy().into_owned(),
            None => recipe.inputs.teacher.clone(),
        }
    });
    let folder = run_of(checkpoint).map(Path::to_owned);
    EarlierRun {
        recipe,
        teacher,
        folder,
    }
}

/// Returns a clause if the run in `folder` has distilled the `features` with this `digest`, and its rows may now be taken for other
/// images of `train`. Cameras repeat their file names.
pub(super) fn doubt_rows(
    features: &FeatureFile,
    digest: &str,
    folder: &Path,
    train: &Index,
) -> Result<Option<String>, FeaturesError> {
    let Some((recipe, info)) = checkpoint_recipe(folder).zip(trained_data(folder)) else {
        return Ok(Some("its output folder does not record its images".to_owned()));
    };
    let distill = recipe.training.distill.as_ref();
    if distill.is_none_or(|own| own.digest != digest) {
        return Ok(None);
    }

    let bound = BoundData {
        info: &info,
        lists: folder,
    };
    let cache = Cache::usual();
    let open = |location: DataLocation| {
        Opener::new(&cache)
            .open_for_run(&location.path, &recipe, Some(bound))
            .ok()
    };
    if let Some(earlier) = DataLocation::of(folder)
        .and_then(open)
        .filter(|index| index.facts() == info)
    {
        let found = features.reused_row(&earlier, train)?;
        return Ok(found.map(|[old, new]| {
            format!(
                "its row for {} was that of another image, {}",
                new.display(),
                old.display()
            )
        }));
    }

    // The fingerprint has names and sizes. Uncompressed frames all have the same size.
    let has_moved = train.facts() == info && !train.entries().map(|image| image.size).all_equal();
    Ok((!has_moved).then(|| {
        "the earlier run's images have moved or changed, so its rows may be those of other images".to_owned()
    }))
}

/// Returns a line for the earlier run, and for each of its own origins.
pub(super) fn lineage(manifest: &Manifest, checkpoint: &Path) -> Vec<String> {
    let run = run_of(checkpoint).unwrap_or(checkpoint);
    let name = model_name(&run.to_string_lossy());
    let Manifest {
        step,
        n_samples,
        state_digest,
        ..
    } = manifest;

    let mut lines = vec![format!(
        "the run {name} at step {step}, on {n_samples} images (state {state_digest})"
    )];
    match ImportRecord::of(run) {
        Some(record) if record.lineage.is_empty() => {
            let licence = if record.licence.is_empty() {
                "not stated"
            } else {
                &record.licence
            };
            lines.push(format!("the weights {} (licence: {licence})", record.name()));
        }
        Some(record) => lines.extend(record.lineage),
        None => {}
    }
    lines
}

/// Returns student and teacher of a state as a published checkpoint has them: without the optimizer, and with the statistics of rank 0.
pub(super) fn networks(mut state: SourceTensors) -> SourceTensors {
    let of_first_rank = take_prefix(&mut state, "rank0.");
    state.extend(of_first_rank);

    let mut networks = SourceTensors::new();
    for (own, published) in OWN.into_iter().zip(PUBLISHED) {
        networks.extend(
            take_prefix(&mut state, own)
                .into_iter()
                .map(|(name, tensor)| (format!("{published}{name}"), tensor)),
        );
    }
    networks
}
