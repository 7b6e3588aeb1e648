//! The refusals of a start, each with the command that keeps the run's work.
//!
//! The Python module rewrites what follows "repeat the command" as keywords, so that part ends its message.

use std::path::{Path, PathBuf};

use m2t_common::{Recipe, Step};
use m2t_run_files::checkpoints::CheckpointFolder;
use m2t_run_files::{SEAL, checkpoint_recipe};
use m2t_system::shell_word;

use crate::request::RunRequest;
use crate::start::{OtherData, Refusal};
use crate::stored::{Progress, StoredRun};

pub(crate) fn explain(refusal: &Refusal, stored: &StoredRun) -> String {
    let shown = stored.folder.display();
    // The usual output folder is named after weights and teacher.
    let output = shell_word(stored.folder.components().as_path());
    let without = |option: &str, own: &Option<String>| {
        let began = match own {
            Some(own) => format!("with {option} {own}"),
            None => format!("without {option}"),
        };
        format!(
            "the run in {shown} began {began}; use another output folder for a new run, or to continue this one, \
             repeat the command without {option}, and with --output {output}"
        )
    };

    match refusal {
        Refusal::Weights(own) => without("--init", own),
        Refusal::Teacher(own) => without("--distill", own),
        Refusal::LostWeights(own) => format!(
            "the run in {shown} began with --init {own}, has no checkpoint left, and needs exactly these weights; give them or \
             put a checkpoint back, or to start again, repeat the command with --output {}",
            shell_word(unused_folder(&stored.folder))
        ),
        Refusal::Data(OtherData { path, difference }) => {
            let instead = match stored.progress {
                Progress::Lost => "use another output folder".to_owned(),
                _ if stored
                    .begun
                    .as_ref()
                    .is_some_and(|run| run.training.linear.is_some()) =>
                {
                    "use another output folder".to_owned()
                }
                _ => new_run_from(&stored.folder, "#continue"),
            };
            format!(
                "{} differs from the data of the run in {shown}: {difference}; restore the data, or {instead}",
                path.display()
            )
        }
    }
}

/// Says how a run with `recipe` starts from the work in `folder`, if it can.
pub fn advice_for_other_recipe(folder: &Path, recipe: &Recipe) -> Option<String> {
    let own = checkpoint_recipe(folder)?;
    if own.training.linear.is_some() || own.model.encoder_sets() != recipe.model.encoder_sets() {
        return None;
    }

    let goes_on = own.training.length == recipe.training.length && !folder.join(SEAL).exists();
    if goes_on && own.forbids_branch(recipe, Step(1)).is_none() {
        return Some(new_run_from(folder, "#branch"));
    }

    let keeps_heads = own.model == recipe.model && own.method() == recipe.method();
    Some(new_run_from(folder, if keeps_heads { "#continue" } else { "" }))
}

/// Returns the command that branches the run in `folder` at a lower learning rate, up to the name of a checkpoint.
/// `None` for a linear evaluation, which can only start again.
pub fn continuation_command(run: &RunRequest, recipe: &Recipe, folder: &Path) -> Option<String> {
    if recipe.training.linear.is_some() {
        return None;
    }

    // The checkpoint brings the recipe.
    let next = RunRequest {
        data: run.data.clone(),
        output: Some(unused_folder(folder)),
        lr: Some(recipe.lower_rate()),
        ..RunRequest::default()
    };

    let mut command = "m2t train".to_owned();
    for (option, value) in next.options() {
        command += &format!(" {option}");
        command.extend(value.map(|value| format!(" {}", shell_word(value))));
    }
    let checkpoints = CheckpointFolder::of(folder);
    Some(format!("{command} --init {}/", shell_word(checkpoints.folder())))
}

fn new_run_from(folder: &Path, option: &str) -> String {
    let init = shell_word(format!("{}{option}", folder.components().as_path().display()));
    let output = shell_word(unused_folder(folder));
    format!("to keep its weights in a new run, repeat the command with --init {init} --output {output}")
}

/// Returns `NAME-2` beside `folder`, or the next such name that is free.
fn unused_folder(folder: &Path) -> PathBuf {
    let whole = std::path::absolute(folder).unwrap_or_default();
    let named = if folder.file_name().is_some() {
        folder
    } else {
        &whole
    };
    let name = named.file_name().unwrap_or_default().to_string_lossy();

    let mut all = (2..).map(|number| named.with_file_name(format!("{name}-{number}")));
    all.find(|path| !path.exists()).expect("there is a free name")
}
