//! The fake trainer's checkpoints: the real format with 32 bytes of state.

use std::collections::HashMap;
use std::path::Path;

use anyhow::{Context, ensure};
use m2t_common::machine_protocol::StateSource;
use m2t_common::manifest::{CheckpointName, FORMAT, FileEntry, MANIFEST_FILE, Manifest, STATE_FILE};
use m2t_common::report::{CheckpointCost, CheckpointReport};
use m2t_common::trainer_protocol::GenerationConfig;
use m2t_common::{Recipe, Step};
use safetensors::tensor::{Dtype, SafeTensors, TensorView, serialize};

use super::State;

const TENSOR: &str = "student.state";

pub(super) fn write(
    config: &GenerationConfig,
    step: Step,
    state: &State,
) -> anyhow::Result<CheckpointReport> {
    let folder = config.output.join("checkpoints");
    let name = CheckpointName::new(step);
    let report = CheckpointReport {
        name: name.clone(),
        step,
        state_digest: state.digest(),
        cost: CheckpointCost::default(),
    };
    let done = folder.join(name.as_str());
    if done.join(MANIFEST_FILE).exists() {
        return Ok(report); // The run resumed at this step.
    }
    let draft = folder.join(format!(".{name}.tmp"));
    if draft.exists() {
        std::fs::remove_dir_all(&draft)?;
    }
    // Like the real trainer, it does not create the output folder.
    ensure!(config.output.is_dir(), "the output folder is missing");
    std::fs::create_dir_all(&draft)?;
    let tensor = TensorView::new(Dtype::U8, vec![state.0.len()], &state.0)?;
    let bytes = serialize([(TENSOR, tensor)], None::<HashMap<String, String>>)?;
    std::fs::write(draft.join(STATE_FILE), &bytes)?;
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
        chain: None,
    };
    std::fs::write(draft.join(MANIFEST_FILE), serde_json::to_vec_pretty(&manifest)?)?;
    if done.exists() {
        std::fs::remove_dir_all(&done)?;
    }
    std::fs::rename(&draft, &done)?;
    Ok(report)
}

/// Returns the step and state to start from; `None` in a peer recovery.
pub(super) fn start_state(config: &GenerationConfig) -> anyhow::Result<Option<(Step, State)>> {
    match &config.start_from {
        StateSource::Initial => Ok(Some((Step(0), State::initial(&config.recipe)))),
        StateSource::Checkpoint(name) => {
            let folder = config.output.join("checkpoints").join(name.as_str());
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
