//! Finds the linear evaluations of a run. `m2t eval` writes each into a folder of its own, whose recipe has the digest of the
//! evaluated state.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use itertools::Itertools;
use m2t_common::Step;
use m2t_common::quality::evaluation::Method;
use m2t_common::quality::verdict::Stage;
use m2t_common::recipe::{EncoderKind, LinearHead};
use m2t_run_files::Warnings;
use m2t_run_files::checkpoints::CheckpointFolder;

use super::run::{LinearEvaluation, RunReport};

/// Where `m2t eval` writes by default.
const OUTPUTS: &str = "outputs";
/// Bounds the entries that are read of one folder.
const MAX_ENTRIES: usize = 5000;

/// Adds to each run its evaluations that lie beside any of the runs, or in `outputs/`.
pub(super) fn attach(runs: &mut [RunReport]) {
    let heads = heads_near(runs);
    for run in runs {
        let steps = steps_by_digest(run);
        for (folder, head) in &heads {
            let Some(&step) = steps.get(&head.digest) else {
                continue;
            };

            let name = folder.file_name().unwrap_or_default().to_string_lossy();
            match RunReport::read(folder, name.to_string()) {
                Ok(report) => run.linear.extend(evaluation(step, head.side, report)),
                Err(error) => run
                    .warnings
                    .add(format!("The linear evaluation {name} was skipped: {error:#}.")),
            }
        }
        run.linear.sort_by_key(|evaluation| evaluation.step);
    }
}

/// Returns `None` before the head's first accuracy.
fn evaluation(step: Step, side: EncoderKind, head: RunReport) -> Option<LinearEvaluation> {
    Some(LinearEvaluation {
        step,
        side,
        result: head.last(Method::Linear)?.clone(),
        head,
    })
}

fn heads_near(runs: &[RunReport]) -> Vec<(PathBuf, LinearHead)> {
    let folders = runs.iter().filter_map(|run| run.folder.canonicalize().ok());
    let parents = folders.filter_map(|folder| Some(folder.parent()?.to_owned()));

    let mut heads = Vec::new();
    for parent in parents.chain(Path::new(OUTPUTS).canonicalize()).unique() {
        let entries = std::fs::read_dir(parent).into_iter().flatten().flatten();
        // A link to an evaluation is no second one.
        let folders = entries
            .take(MAX_ENTRIES)
            .filter_map(|entry| entry.path().canonicalize().ok());
        for folder in folders {
            let record = m2t_run_files::recipe(&folder, &mut Warnings::default());
            let head = record.and_then(|record| record.recipe?.training.linear);
            heads.extend(head.map(|head| (folder, head)));
        }
    }

    heads.sort_by(|one, other| one.0.cmp(&other.0));
    heads.dedup_by(|one, other| one.0 == other.0);
    heads
}

/// Returns the states that are known to be the run's. A path would also match an earlier run in the same folder.
fn steps_by_digest(run: &RunReport) -> HashMap<String, Step> {
    let mut steps = HashMap::new();
    if run.stage() == Stage::Ended {
        steps.extend(run.events.state_digest.clone().zip(Some(Step(run.last_step))));
    }

    let checkpoints = CheckpointFolder::of(&run.folder);
    for name in checkpoints.list().unwrap_or_default().own() {
        if let Ok(manifest) = checkpoints.manifest(&name) {
            steps.insert(manifest.state_digest, manifest.step);
        }
    }
    steps
}
