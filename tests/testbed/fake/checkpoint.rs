//! The fake trainer's checkpoints: the real format with 32 bytes of state, and ballast if a test asks for it.

use std::collections::HashMap;
use std::path::Path;

use anyhow::{Context, ensure};
use m2t_common::protocol::machine::StateSource;
use m2t_common::protocol::manifest::{
    CheckpointName, FORMAT, FileEntry, MANIFEST_FILE, Manifest, STATE_FILE,
};
use m2t_common::protocol::report::{CheckpointCost, CheckpointReport};
use m2t_common::protocol::trainer::{GenerationConfig, OutputKind};
use m2t_common::{Recipe, Step};
use m2t_run_files::checkpoints::{CheckpointFolder, is_checkpoint};
use safetensors::tensor::{Dtype, SafeTensors, TensorView, serialize};

use super::State;

const TENSOR: &str = "student.state";

pub(crate) fn write(
    config: &GenerationConfig,
    step: Step,
    state: &State,
    n_ballast: usize,
) -> anyhow::Result<CheckpointReport> {
    if let Some(probe) = &config.probe {
        m2t_run_files::probe::require(&config.output, probe)?;
    }
    let checkpoints = CheckpointFolder::of(&config.output);
    let name = CheckpointName::new(step);
    let report = CheckpointReport {
        name: name.clone(),
        step,
        state_digest: state.digest(),
        is_fallback: false,
        cost: CheckpointCost::default(),
    };
    // A spool's copy may be deleted at any moment.
    if config.output_kind != OutputKind::Spool && is_checkpoint(&checkpoints.path(&name)) {
        return Ok(report); // The run resumed at this step.
    }
    let draft = checkpoints.draft(name.as_str())?;
    let ballast = vec![step.0 as u8; n_ballast];
    let view = |bytes| TensorView::new(Dtype::U8, vec![<[u8]>::len(bytes)], bytes);
    let tensors = [(TENSOR, view(&state.0)?), ("ballast", view(&ballast)?)];
    let bytes = serialize(tensors, None::<HashMap<String, String>>)?;
    std::fs::write(draft.path().join(STATE_FILE), &bytes)?;
    let manifest = Manifest {
        format: FORMAT,
        step,
        n_samples: config.n_samples,
        recipe_digest: config.recipe.digest(),
        recipe: config.recipe.clone(),
        state_digest: state.digest(),
        files: vec![FileEntry {
            name: STATE_FILE.to_owned(),
            size: bytes.len() as u64,
            blake3: blake3::hash(&bytes).to_hex().to_string(),
        }],
        network_digests: None,
        measures: std::collections::BTreeMap::new(),
        chain: None,
        origin: config.origin.clone(),
    };
    draft.commit(&manifest)?;
    Ok(report)
}

/// Returns the step and state to start from; `None` in a peer recovery.
pub(crate) fn start_state(config: &GenerationConfig) -> anyhow::Result<Option<(Step, State)>> {
    match &config.start_from {
        StateSource::Initial => Ok(Some((Step(0), State::initial(&config.recipe)))),
        StateSource::Checkpoint(name) => {
            let folder = CheckpointFolder::of(&config.output).path(name);
            read(&folder, &config.recipe).map(Some)
        }
        StateSource::Peer { .. } => Ok(None),
    }
}

fn read(folder: &Path, recipe: &Recipe) -> anyhow::Result<(Step, State)> {
    let manifest = std::fs::read(folder.join(MANIFEST_FILE))
        .with_context(|| format!("cannot read {}", folder.display()))?;
    let manifest: Manifest = serde_json::from_slice(&manifest)?;
    ensure!(
        manifest.recipe_digest == recipe.digest(),
        "the checkpoint belongs to another recipe"
    );
    let bytes = std::fs::read(folder.join(STATE_FILE))?;
    let entry = manifest.files.first().context("the manifest lists no file")?;
    ensure!(
        entry.blake3 == blake3::hash(&bytes).to_hex().to_string(),
        "the checkpoint is damaged"
    );
    let tensors = SafeTensors::deserialize(&bytes)?;
    let state = State(tensors.tensor(TENSOR)?.data().try_into()?);
    ensure!(
        state.digest() == manifest.state_digest,
        "the state does not match the digest in the manifest"
    );
    Ok((manifest.step, state))
}
