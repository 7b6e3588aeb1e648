//! Checks the images of a run before anything starts.

use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::Duration;

use m2t_common::machine_protocol::DatasetInfo;
use m2t_common::{Recipe, Step, UsageError, usage};
use m2t_data::{Cache, Note, Opener, held_out};
use m2t_run_files::{Warnings, account};
use m2t_worker::daemon::preflight;

use crate::data::with_archive_bar;

/// Refuses images on which `recipe` cannot train or cannot be evaluated as it asks, and images other than those of
/// the run that `output` holds.
pub(super) fn check(data: &Path, recipe: &Recipe, output: &Path) -> Result<(), UsageError> {
    let data = std::path::absolute(data).map_err(UsageError::of)?;
    let cache = Cache::usual();
    let bound = data_of_run(output);
    let _listing = announce_if_slow(data.display().to_string());
    let index = with_archive_bar(|progress| {
        let opener = Opener::new(&cache).with_progress(progress);
        opener.open_for_run(&data, recipe, bound.as_ref())
    });
    let index = index.map_err(UsageError::of)?;
    if let Err(error) = recipe.plan(index.n_samples()) {
        // What was left out may be the reason.
        let warnings = index
            .notes()
            .iter()
            .filter(|note| matches!(note, Note::Warning(_)));
        let warnings: String = warnings.map(|warning| format!("; {warning}")).collect();
        return Err(usage!("{error}{warnings}"));
    }
    held_out::of_run(recipe, &index, &cache).map_err(UsageError::of)?;
    match bound.filter(|bound| *bound != index.facts()) {
        Some(bound) => Err(usage!(
            "{} differs from the data of the run in {}: {}; restore the data, or begin another run with --experiment-name",
            data.display(),
            output.display(),
            preflight::difference(&index, output, &bound)
        )),
        None => Ok(()),
    }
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
