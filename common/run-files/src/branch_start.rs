//! The copy of its parent with which a branch begins.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use m2t_common::Recipe;
use m2t_common::protocol::manifest::Manifest;
use m2t_common::records::branch::{BRANCH_FILE, BranchPoint};

use crate::checkpoints::{CheckpointFolder, VerifyDepth, read_manifest, run_of, verify};
use crate::{EVALUATIONS, Warnings, if_found, is_input, measure_log, record_names};

/// Makes `output` a run with `recipe` that is at the step of `checkpoint`. The checkpoint comes last, and makes the rest count.
pub fn begin(checkpoint: &Path, point: &BranchPoint, recipe: &Recipe, output: &Path) -> io::Result<()> {
    let parents = read_manifest(checkpoint).map_err(|damage| io::Error::other(damage.to_string()))?;
    if parents.state_digest != point.state_digest {
        return Err(io::Error::other("it has just been replaced"));
    }

    let draft = CheckpointFolder::of(output).draft("branch")?;
    for file in &parents.files {
        copy(&checkpoint.join(&file.name), &draft.path().join(&file.name))?;
    }
    verify(draft.path(), &parents, VerifyDepth::Bytes)
        .map_err(|damage| io::Error::other(format!("it is damaged: {damage}")))?;

    let mut point = point.clone();
    point.measures.clone_from(&parents.measures);
    if let Some(parent) = run_of(checkpoint) {
        point.measures.extend(measure_log::read(parent, point.step)?);
        for name in record_names(parent)?.iter().filter(|name| is_input(name)) {
            copy(&parent.join(name), &output.join(name))?;
        }
        copy_evaluations(parent, &point, output)?;
    }

    let json = serde_json::to_vec_pretty(&point)?;
    m2t_system::replace_own_file(&output.join(BRANCH_FILE), |file| file.write_all(&json))?;
    draft.commit(&Manifest {
        recipe_digest: recipe.digest(),
        recipe: Recipe {
            measured: parents.recipe.measured,
            ..recipe.clone()
        },
        chain: None,
        origin: None,
        ..parents
    })
}

/// Removes what an interrupted [`begin`] has left, for a run that begins in another way.
pub fn forget(output: &Path) -> io::Result<()> {
    if_found(fs::remove_file(output.join(BRANCH_FILE))).map(drop)
}

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    let mut source = File::open(from)?;
    m2t_system::replace_own_file(to, |file| io::copy(&mut source, file).map(drop))
}

/// The encoders up to the branch point are the branch's too, and the first is its baseline.
fn copy_evaluations(parent: &Path, point: &BranchPoint, output: &Path) -> io::Result<()> {
    let lines = crate::evaluations(parent, &mut Warnings::default())?;
    m2t_system::replace_own_file(&output.join(EVALUATIONS), |file| {
        let mut shared = lines.iter().filter(|line| line.step <= point.step);
        shared.try_for_each(|line| writeln!(file, "{}", serde_json::to_string(line)?))
    })
}
