//! `RUN#continue`: what a new run takes from an earlier one besides the encoder.

use std::path::Path;

use m2t_common::protocol::manifest::Manifest;
use m2t_common::recipe::facts::EarlierRun;
use m2t_run_files::checkpoints::run_of;
use m2t_run_files::imported::{ImportRecord, model_name};

use super::selection::{OWN, PUBLISHED};
use crate::source_tensors::{SourceTensors, take_prefix};

pub(super) fn earlier_run(manifest: &Manifest, checkpoint: &Path) -> EarlierRun {
    let recipe = manifest.recipe.clone();
    let teacher = recipe.training.distill.as_ref().map(|distill| {
        match run_of(checkpoint).filter(|run| m2t_run_files::teacher::is_whole(run, distill)) {
            Some(run) => run.join(distill.file_name()).to_string_lossy().into_owned(),
            None => recipe.run.distill_source.clone(),
        }
    });
    EarlierRun { recipe, teacher }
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
