//! Checks the images of a run before anything starts.

use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::Duration;

use m2t_common::machine_protocol::DatasetInfo;
use m2t_common::recipe::{Choice, ResolvedRecipe};
use m2t_common::{Recipe, Step, UsageError, refuse, usage};
use m2t_data::held_out::HeldOutError;
use m2t_data::{Cache, Index, Note, Opener, Versions, held_out};
use m2t_run_files::{Warnings, account};
use m2t_worker::daemon::preflight;

use crate::data::with_archive_bar;

/// Refuses images on which `recipe` cannot train or cannot be evaluated as it asks, and images other than those of
/// the run that `output` holds. If keys that the user left open do not fit the images, returns values that do instead.
pub(super) fn check(
    data: &Path,
    resolved: &ResolvedRecipe,
    output: &Path,
) -> Result<Vec<Choice>, UsageError> {
    let recipe = &resolved.recipe;
    let data = m2t_system::data_paths::absolute(data)?;
    let bound = data_of_run(output);
    let index = open(&data, recipe, bound.as_ref())?;
    if let Some(bound) = bound.as_ref().filter(|bound| **bound != index.facts()) {
        refuse!(
            "{} differs from the data of the run in {}: {}; restore the data, or begin another run with --experiment-name",
            data.display(),
            output.display(),
            preflight::difference(&index, output, bound)
        );
    }
    let fitting = resolved.fitted_to(index.n_samples());
    if !fitting.is_empty() {
        return Ok(fitting);
    }
    if let Err(error) = recipe.plan(index.n_samples()) {
        // What was left out may be the reason.
        let warnings = index
            .notes()
            .iter()
            .filter(|note| matches!(note, Note::Warning(_)));
        let warnings: String = warnings.map(|warning| format!("; {warning}")).collect();
        return Err(usage!("{error}{warnings}"));
    }
    let is_open = recipe.training.linear.is_none() && !resolved.is_users("run.evaluate_on");
    match held_out::of_run(recipe, &index, &Cache::usual()) {
        Err(HeldOutError::Missing(_)) if is_open => {
            let reason =
                "there are no held-out images, so a fifth of the training images is classified by the others";
            Ok(vec![Choice::new("run.evaluate_on", ".", reason)])
        }
        Err(error) => Err(UsageError::of(error)),
        Ok(held_out) if bound.is_some() => {
            let versions = Versions::of(&index, held_out.as_ref(), output);
            versions.verify().map(|()| Vec::new()).map_err(UsageError::of)
        }
        Ok(_) => Ok(Vec::new()),
    }
}

/// Lists the images as a run with `recipe` does, which may be `bound` to some.
pub(super) fn open(data: &Path, recipe: &Recipe, bound: Option<&DatasetInfo>) -> Result<Index, UsageError> {
    let cache = Cache::usual();
    let _listing = announce_if_slow(data.display().to_string());
    let index = with_archive_bar(|progress| {
        let opener = Opener::new(&cache).with_progress(progress);
        opener.open_for_run(data, recipe, bound)
    });
    index.map_err(UsageError::of)
}

/// Reading a folder of many files takes minutes on a file server. Says so after a while, until the value is dropped.
fn announce_if_slow(folder: String) -> Sender<()> {
    let (until_dropped, dropped) = channel();
    std::thread::spawn(move || {
        if dropped.recv_timeout(Duration::from_secs(2)) == Err(RecvTimeoutError::Timeout) {
            m2t_program::log::write_stderr(&format!("reading the list of images in {folder}"));
        }
    });
    until_dropped
}

/// Returns what is known of a run's data set, once the run has committed a step.
fn data_of_run(output: &Path) -> Option<DatasetInfo> {
    let ledger = account(output, &mut Warnings::default())?;
    let is_bound = ledger.ledger.end() > Step(0) && !ledger.fingerprint.is_empty();
    is_bound.then_some(DatasetInfo {
        n_samples: ledger.n_samples,
        fingerprint: ledger.fingerprint,
    })
}
