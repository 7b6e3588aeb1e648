//! Lets one trainer process compute the slices that a ledger records, without a coordinator.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use m2t_common::protocol::machine::StateSource;
use m2t_common::protocol::report::DeviceEvent;
use m2t_common::records::ledger::{LEDGER_FILE, RunLedger};
use m2t_common::{Placement, Recipe};
use m2t_run_files::checkpoints::CheckpointFolder;
use serde_json::json;

use super::{Binaries, Cluster};

pub struct Replayed {
    pub digest: String,
    /// Each step's number, and its losses by rank.
    pub losses: Vec<(u64, Vec<f64>)>,
    pub n_elastic_steps: u64,
}

impl Replayed {
    /// Repeats a run that began with random weights and has ended, on the CPU.
    pub fn of_cluster(cluster: &Cluster) -> Result<Self> {
        let run = cluster.output();
        let checkpoints = CheckpointFolder::of(&run);
        let newest = checkpoints
            .list_by_ledger()?
            .of_any_owner()
            .pop()
            .context("the run has no checkpoint")?;
        let recipe = checkpoints.manifest(&newest)?.recipe;
        let account = serde_json::from_slice(&fs::read(run.join(LEDGER_FILE))?)?;

        let output = tempfile::tempdir()?;
        if let Some(distill) = &recipe.training.distill {
            fs::copy(
                run.join(distill.file_name()),
                output.path().join(distill.file_name()),
            )?;
        }

        let data = cluster.settings.data.as_ref().context("the run has no images")?;
        Self::of(&recipe, data, &account, output.path())
    }

    /// Trains from random weights, and leaves the checkpoints in the existing folder `output`.
    pub fn of(recipe: &Recipe, data: &Path, account: &RunLedger, output: &Path) -> Result<Self> {
        let spans = &account.ledger.spans;
        let first = &spans.first().context("the ledger has no step")?.placement.devices[0];
        let alone = Placement {
            devices: vec![first.clone()],
        };
        let start = json!({
            "generation": 1, "device": first.device, "placement": alone, "recipe": recipe, "data": data,
            "n_samples": account.n_samples, "output": output, "start_from": StateSource::Initial, "address": "127.0.0.1",
        });
        fs::write(output.join("start.json"), start.to_string())?;
        fs::write(output.join("slices.json"), serde_json::to_vec(account)?)?;

        let ended = Command::new(Binaries::get().path("m2t-trainer"))
            .current_dir(output)
            .args(["run", "start.json", "--ledger", "slices.json"])
            .output()?;
        let said = String::from_utf8([ended.stdout, ended.stderr].concat())?;
        ensure!(ended.status.success(), "the replay failed: {said}");

        let mut losses = Vec::new();
        for line in said.lines() {
            if let Ok(DeviceEvent::Stepped(report)) = serde_json::from_str(line) {
                losses.push((report.step.0, report.loss_by_rank));
            }
        }

        let checkpoints = CheckpointFolder::of(output);
        let newest = checkpoints
            .list_by_ledger()?
            .of_any_owner()
            .pop()
            .context("the replay has no checkpoint")?;
        let elastic = spans.iter().filter(|span| span.placement.is_elastic());
        Ok(Self {
            digest: checkpoints.manifest(&newest)?.state_digest,
            losses,
            n_elastic_steps: elastic.map(|span| span.upto.0 - span.from.0).sum(),
        })
    }
}
