//! The files in a run's output folder: their names, their lines, and how to read them.
//!
//! The coordinator writes the files, and shares the types of ledger and checkpoints with the other programs through
//! `m2t_common`.
//!
//! Reading is lenient, because a run may still be writing, may have ended with a power failure, or may be of
//! another version. Unreadable parts are skipped and reported as [`Warnings`]. Lines are read one by one, so
//! that memory does not grow with the run. Only `m2t audit` is strict.

pub mod branch;
pub mod branch_start;
pub mod chain;
pub mod charts;
pub mod checkpoints;
pub mod data_lists;
mod data_location;
mod evaluations;
mod events;
pub mod health;
pub mod history;
pub mod imported;
mod init;
pub mod input_file;
pub mod journal;
mod jsonl;
pub mod linear;
pub mod measure_log;
mod measure_series;
mod metrics;
pub mod mirror_location;
pub mod names;
pub mod probe;
pub mod quality;
mod recipe;
pub mod results;
pub mod seal;
pub mod series;
mod upgrade;
mod weights_source;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};

use m2t_common::UsageError;
use m2t_common::records::ledger::{LEDGER_FILE, RunLedger};

pub use checkpoints::{begun_recipe, checkpoint_recipe, trained_data};
pub use data_location::{DATA_LOCATION, DataLocation};
pub use evaluations::{EVALUATIONS, evaluations, kind, kind_in_run};
pub use events::{EVENTS, EventSummary, LoggedEvent, Severity};
pub use init::{INIT, InitRecord, imported_weights};
pub use jsonl::{JsonlReader, LineStats, MAX_LINE_BYTES};
pub use measure_series::{MAX_BUCKETS, MeasureCurve, MeasureSeries};
pub use metrics::StepClock;
pub use metrics::{LogLine, TRAIN_LOG};
pub use metrics::{METRICS, MetricsLine, RegroupPhases, StepOrder};
pub use recipe::{KeyDifference, RECIPE, RecipeRecord, read_recipe};
pub use weights_source::{WeightsOption, WeightsSource};

/// File of the [`seal`], which only a finished run has.
pub const SEAL: &str = "seal.b3";

/// Folder with the checkpoints and metrics of the steps that the last rollback undid.
pub const UNDONE: &str = "undone";

/// What was skipped while reading, as sentences.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Warnings(Vec<String>);

impl Warnings {
    pub fn add(&mut self, sentence: impl Display) {
        self.0.push(sentence.to_string());
    }

    /// Reports the unusable lines of `file`, if there are any.
    pub fn add_line_stats(&mut self, file: &str, stats: &LineStats) {
        self.0.extend(stats.warnings(file));
    }

    pub fn sentences(&self) -> &[String] {
        &self.0
    }
}

/// Refuses a folder that holds no run.
pub fn require_run(folder: &Path) -> Result<(), UsageError> {
    let shown = folder.display();
    let problem = if !folder.is_dir() {
        format!("{shown} is not a folder; give the output folder of a run")
    } else if !folder.join(METRICS).is_file() && !folder.join(RECIPE).is_file() {
        format!("{shown} is not the output folder of a run: it holds neither {METRICS} nor {RECIPE}")
    } else {
        return Ok(());
    };
    Err(UsageError::new(problem))
}

/// The trainer's account of an import, which model cards quote.
pub const IMPORTED: &str = "imported.json";

/// Whether a file of an output folder describes the run. Locks, addresses, credentials and users' own files do not.
pub fn is_record(name: &str) -> bool {
    let is_recipe = name.strip_suffix(".toml") == Some(m2t_common::recipe::automatic::NAME);
    is_input(name)
        || is_recipe
        || linear::ENCODER_FILES.contains(&name)
        || seal::RECORDS.contains(&name)
        || [SEAL, INIT].contains(&name)
}

/// Whether a record holds or describes something that the run was given. A branch has it in common with its parent.
fn is_input(name: &str) -> bool {
    let is_hash = |text: &str| text.bytes().all(|digit| digit.is_ascii_hexdigit());
    let of_data = name.strip_prefix("data-").and_then(|rest| rest.split_once('.'));
    let is_listing = matches!(of_data, Some((hash, "inventory" | "annotations" | "listing.gz" | "versions")) if is_hash(hash));
    let is_needed = m2t_common::recipe::InputFile::digest_of(name).is_some();

    is_listing || is_needed || imported::digest_of_form(name).is_some() || name == IMPORTED
}

/// Returns the names of the files in `folder` that describe the run.
pub fn record_names(folder: &Path) -> io::Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    for entry in std::fs::read_dir(folder)? {
        if let Ok(name) = entry?.file_name().into_string()
            && is_record(&name)
        {
            names.insert(name);
        }
    }

    let of_encoder = linear::ENCODER_FILES
        .into_iter()
        .filter(|name| folder.join(name).exists());
    names.extend(of_encoder.map(str::to_owned));
    Ok(names)
}

/// Turns the error of a missing file into `None`.
pub fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Reads a run's recipe. If that fails, adds a warning and returns `None`.
pub fn recipe(folder: &Path, warnings: &mut Warnings) -> Option<RecipeRecord> {
    let read = std::fs::read(folder.join(RECIPE)).and_then(|bytes| Ok(RecipeRecord::parse(&bytes)?));
    read.map_err(|e| warnings.add(format!("{RECIPE} was skipped: {e}")))
        .ok()
}

/// Returns a file that a new run would replace, if `folder` has no recipe of m2t. Other trainers use the same names.
pub fn foreign_file(folder: &Path) -> Option<PathBuf> {
    let own = recipe(folder, &mut Warnings::default());
    if own.is_some_and(|record| record.keys.contains_key("lr256")) {
        return None;
    }

    let files = [RECIPE, METRICS, EVALUATIONS, EVENTS, TRAIN_LOG, LEDGER_FILE].map(|name| folder.join(name));
    files
        .into_iter()
        .find(|file| file.metadata().is_ok_and(|file| file.is_file() && file.len() > 0))
}

/// Reads a run's ledger. If that fails, adds a warning and returns `None`.
pub fn account(folder: &Path, warnings: &mut Warnings) -> Option<RunLedger> {
    let read = std::fs::read(folder.join(LEDGER_FILE)).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
    read.map_err(|e| warnings.add(format!("{LEDGER_FILE} was skipped: {e}")))
        .ok()
}

#[cfg(test)]
mod tests;
