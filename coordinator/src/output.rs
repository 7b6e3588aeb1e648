//! The output folder: recipe, metrics, log, events, evaluations, ledger. Only the coordinator writes it.

mod append_file;
mod locked;
mod samples;
mod undone;

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use m2t_common::quality::verdict::MeasureHistory;
use m2t_common::recipe::LedgerDetail;
use m2t_common::records::ledger::{LEDGER_FILE, RunLedger, SampleLine};
use m2t_common::records::{COORDINATOR_FILE, CoordinatorFile};
use m2t_common::{Recipe, Step, Timestamp, UsageError};
use m2t_coordinator_core::{CommittedStep, EndCause, Notice, RegroupTiming};
use m2t_run_files::probe::PROBE;
use m2t_run_files::seal::Seal;
use m2t_run_files::{
    DataLocation, EVALUATIONS, EVENTS, LogLine, LoggedEvent, METRICS, MetricsLine, RECIPE, RegroupPhases,
    SEAL, Severity, TRAIN_LOG, chain, if_found,
};
use m2t_system::disk_advice;
use serde::Deserialize;

use append_file::AppendFile;
pub(crate) use locked::{LockedFolder, unique_text};
use samples::SamplesFile;
pub(crate) use samples::is_retired as is_samples_file_retired;

pub(crate) struct OutputFolder {
    pub(crate) folder: PathBuf,
    pub(crate) probe: String,
    /// The text of `recipe.json`.
    recipe: String,
    pub(crate) metrics: AppendFile,
    train_log: AppendFile,
    pub(crate) events: AppendFile,
    pub(crate) evaluations: AppendFile,
    /// `None` if the samples of each step are not recorded.
    samples: Option<SamplesFile>,
    /// The newest ledger, unless it is written.
    pub(crate) ledger: Option<RunLedger>,
    /// Holds the lock on the folder. The kernel releases it when the process ends, however it ends.
    _lock: Arc<File>,
}

impl OutputFolder {
    pub(crate) fn open(locked: LockedFolder) -> anyhow::Result<Self> {
        let LockedFolder {
            path: folder,
            probe,
            lock,
            ..
        } = locked;

        let lines = |name, step_of| AppendFile::open(&folder.join(name), step_of).map_err(UsageError::of);
        Ok(Self {
            probe,
            metrics: lines(METRICS, step_of)?.chained(),
            train_log: lines(TRAIN_LOG, |line| LogLine::parse(line).map(|line| line.step))?,
            events: lines(EVENTS, |_| None)?,
            evaluations: lines(EVALUATIONS, step_of)?,
            recipe: String::new(),
            samples: None,
            ledger: None,
            folder,
            _lock: lock,
        })
    }

    pub(crate) fn write_recipe(&mut self, recipe: &Recipe) -> Result<(), DiskError> {
        self.recipe = serde_json::to_string_pretty(recipe).expect("a recipe is plain data") + "\n";
        replace(&self.folder.join(RECIPE), self.recipe.as_bytes())
    }

    /// Only logs a failure, because reports also take the path as an option.
    pub(crate) fn write_data_location(&self, data: &Path) {
        let path = data.to_owned();
        if let Err(error) = (DataLocation { path }).write(&self.folder) {
            tracing::warn!("could not record where the images are: {error}; m2t report will need --data");
        }
    }

    pub(crate) fn announce(&self, content: Option<&CoordinatorFile>) {
        announce(&self.folder, content);
    }

    pub(crate) fn add_step(&mut self, step: &CommittedStep) {
        self.metrics.add_json(&metrics_line(step));
        self.train_log.add(&train_log_line(step));
    }

    /// Starts recording the samples of each step if `detail` asks for them. `upto` is the last step of
    /// metrics and log. Returns the last recorded step, or `upto` if samples are not recorded.
    pub(crate) fn keep_samples(&mut self, detail: LedgerDetail, upto: Step) -> anyhow::Result<Step> {
        self.samples = SamplesFile::open(&self.folder, detail, upto)?;
        Ok(self.samples.as_ref().map_or(upto, |samples| samples.last))
    }

    pub(crate) fn add_samples(&mut self, line: &SampleLine) {
        if let Some(samples) = &mut self.samples {
            samples.add(line);
        }
    }

    /// Removes all steps after `after` from metrics, log, evaluations and samples.
    pub(crate) fn truncate_after(&mut self, after: Step) {
        if let Some(samples) = &mut self.samples {
            samples.truncate_after(after);
        }
        for file in [&mut self.evaluations, &mut self.metrics, &mut self.train_log] {
            file.truncate_after(after);
        }
    }

    /// Removes the evaluations of step 0, which were those of another recipe.
    pub(crate) fn forget_evaluations(&mut self) -> Result<(), DiskError> {
        let path = self.folder.join(EVALUATIONS);
        remove(&path)?;
        self.evaluations = AppendFile::open(&path, step_of)?;
        Ok(())
    }

    /// Returns the measures of all written steps; `None` if they cannot be read.
    pub(crate) fn measure_history(&self) -> Option<MeasureHistory> {
        let recipe = serde_json::from_str(&self.recipe).ok()?;
        m2t_run_files::measure_log::history(&self.folder, &recipe).ok()
    }

    /// Returns the last step that metrics and log both contain, and removes what a crash left after it. If
    /// one of the two files is gone, the other one counts.
    pub(crate) fn last_step(&mut self) -> Result<Step, DiskError> {
        let in_metrics = self.metrics.last_step()?;
        let in_log = self.train_log.last_step()?;
        let both = match (in_metrics, in_log) {
            (Some(metrics), Some(log)) => metrics.min(log),
            // A crash leaves at most one extra line. Otherwise somebody removed the other file.
            (Some(last), None) | (None, Some(last)) if last > Step(1) => {
                let gone = if in_log.is_none() { TRAIN_LOG } else { METRICS };
                tracing::warn!(
                    "{} has no steps, but the run is at step {last}: the file was removed; it starts again here, and an audit lacks the earlier steps",
                    self.folder.join(gone).display()
                );
                last
            }
            _ => Step(0),
        };

        self.truncate_after(both);
        self.write()?;
        Ok(both)
    }

    /// Writes everything that was added. What could not be written waits for the next call. Tries every file, and
    /// returns the first problem.
    pub(crate) fn write(&mut self) -> Result<(), DiskError> {
        // Trainers write no checkpoint without the probe.
        if self.files().any(|file| file.is_displaced()) || !self.folder.join(".probe").exists() {
            self.restore()?;
        }

        let written: Vec<Result<(), DiskError>> = self.files().map(AppendFile::write).collect();
        written.into_iter().collect::<Result<(), DiskError>>()?;

        if let Some(ledger) = &self.ledger {
            let json = serde_json::to_vec(ledger).expect("a ledger is plain data");
            replace(&self.folder.join(LEDGER_FILE), &json)?;
            self.ledger = None;
        }
        Ok(())
    }

    /// Writes displaced files again. Fails while the folder is missing, or belongs to another run.
    fn restore(&mut self) -> Result<(), DiskError> {
        let probe = self.folder.join(PROBE);
        match if_found(fs::read_to_string(&probe)).map_err(failed("read", &probe))? {
            Some(found) if found == self.probe => {}
            Some(_) => {
                return Err(failed("write", &self.folder)(io::Error::other(
                    "another run has taken its place",
                )));
            }
            None => {
                replace(&self.folder.join(RECIPE), self.recipe.as_bytes())?;
                replace(&probe, self.probe.as_bytes())?;
            }
        }

        self.files()
            .filter(|file| file.is_displaced())
            .try_for_each(AppendFile::restore)
    }

    /// Whether the folder is missing, or belongs to another run. A disk that fails says neither.
    pub(crate) fn is_gone(&self) -> bool {
        match fs::read_to_string(self.folder.join(PROBE)) {
            Ok(found) => found != self.probe,
            Err(error) if error.kind() == io::ErrorKind::NotFound => !self.folder.exists(),
            Err(error) => error.kind() == io::ErrorKind::NotADirectory,
        }
    }

    /// Makes the written steps survive a power failure.
    pub(crate) fn sync_steps(&self) -> Result<(), DiskError> {
        self.metrics.sync().and_then(|()| self.train_log.sync())
    }

    /// Writes the seal of a finished run, and returns its digest.
    pub(crate) fn seal(&mut self) -> Result<String, DiskError> {
        self.files().try_for_each(|file| file.sync())?;

        // A daemon may be deleting superseded checkpoints, until it sees a seal. So only the second one is final.
        self.write_seal()?;
        Ok(self.write_seal()?.digest())
    }

    fn write_seal(&self) -> Result<Seal, DiskError> {
        let seal = Seal::compute(&self.folder).map_err(failed("read", &self.folder))?;
        replace(&self.folder.join(SEAL), seal.0.as_bytes())?;
        m2t_system::sync_folder(&self.folder).map_err(failed("write", &self.folder))?;
        Ok(seal)
    }

    pub(crate) fn remove_seal(&self) -> Result<(), DiskError> {
        remove(&self.folder.join(SEAL))
    }

    pub(crate) fn files(&mut self) -> impl Iterator<Item = &mut AppendFile> {
        let samples = self.samples.as_mut().map(|samples| &mut samples.lines);
        let files = [
            &mut self.metrics,
            &mut self.train_log,
            &mut self.evaluations,
            &mut self.events,
        ];
        files.into_iter().chain(samples)
    }
}

/// Tells machines that share the folder where the coordinator listens, or that the run is finished; `None` if
/// no coordinator listens. Only logs a failure, because the address can also be given by hand.
pub(crate) fn announce(folder: &Path, content: Option<&CoordinatorFile>) {
    let path = folder.join(COORDINATOR_FILE);
    let written = match content {
        Some(content) => replace(&path, &serde_json::to_vec(content).expect("it is plain data")),
        None => remove(&path),
    };
    if let Err(error) = written {
        tracing::warn!("{error}; on other machines, name the address with m2t-worker --coordinator");
    }
}

/// Returns an event of the core as a line of `events.jsonl` and of the page's log.
pub(crate) fn logged_event(at: Timestamp, notice: &Notice) -> LoggedEvent {
    LoggedEvent {
        at,
        kind: notice.kind().to_owned(),
        text: notice.to_string(),
        weight: match notice.severity() {
            m2t_coordinator_core::Severity::Info => Severity::Usual,
            m2t_coordinator_core::Severity::Warning => Severity::Trouble,
            m2t_coordinator_core::Severity::Fatal => Severity::End,
        },
        generation: notice.generation(),
        cause: match notice {
            Notice::Draining { why } => Some(why.to_string()),
            Notice::Ended { cause, .. } => Some(cause.to_string()),
            _ => None,
        },
        drained: match notice {
            Notice::Ended { cause, .. } => Some(matches!(cause, EndCause::Drained { .. })),
            _ => None,
        },
        state_digest: match notice {
            Notice::Finished { state_digest, .. } => Some(state_digest.clone()),
            _ => None,
        },
    }
}

/// Opens or creates a file for reading and writing.
pub(crate) fn open(path: &Path) -> Result<File, DiskError> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false);
    options.open(path).map_err(failed("write", path))
}

fn remove(path: &Path) -> Result<(), DiskError> {
    if_found(fs::remove_file(path)).map_err(failed("write", path))?;
    Ok(())
}

/// Replaces a file atomically: readers see the old content or the new.
pub(crate) fn replace(path: &Path, content: &[u8]) -> Result<(), DiskError> {
    replace_by(path, |anew| anew.write_all(content))
}

/// Replaces a file atomically with what `write` writes.
fn replace_by(path: &Path, write: impl FnOnce(&mut File) -> io::Result<()>) -> Result<(), DiskError> {
    m2t_system::replace_own_file(path, write).map_err(failed("write", path))
}

/// A file of the run that could not be read or written.
#[derive(Debug, thiserror::Error)]
#[error("could not {access} {}: {cause}; {}", path.display(), disk_advice(cause))]
pub(crate) struct DiskError {
    access: &'static str,
    path: PathBuf,
    pub(crate) cause: io::Error,
}

/// Returns a constructor of errors about `path`. `access` is the verb of the message: "read" or "write".
pub(crate) fn failed(access: &'static str, path: &Path) -> impl FnOnce(io::Error) -> DiskError {
    move |cause| {
        let path = path.to_owned();
        DiskError { access, path, cause }
    }
}

/// One line of `train_log.txt`, in the order of the published log: epoch, remaining time, iteration, data
/// time, learning rate, loss. Epochs and iterations count from 1.
fn train_log_line(step: &CommittedStep) -> String {
    let n_epochs = step.total_steps.div_ceil(step.steps_per_epoch.max(1));
    format!(
        "epoch: {}/{n_epochs}, remaining: {}, iteration: {}/{}, data time: {:.3} s, lr: {:.6}, loss: {:.6}\n",
        step.epoch + 1,
        remaining(step.remaining_seconds),
        step.step_in_epoch + 1,
        step.steps_per_epoch,
        step.report.data_wait.as_secs_f64(),
        step.rates.learning_rate,
        step.report.loss,
    )
}

/// Formats a duration, such as `1d 02:03:04`.
fn remaining(seconds: f64) -> String {
    let time = std::time::Duration::try_from_secs_f64(seconds);
    let seconds = time.unwrap_or_default().as_secs();

    let days = seconds / 86_400;
    let hours = seconds / 3_600 % 24;
    let minutes = seconds / 60 % 60;
    format!("{days}d {hours:02}:{minutes:02}:{:02}", seconds % 60)
}

/// Committed steps as lines of `metrics.jsonl`.
pub(crate) fn metrics_line(step: &CommittedStep) -> MetricsLine {
    MetricsLine {
        step: step.report.step.0,
        epoch: step.epoch,
        loss: Some(step.report.loss),
        loss_by_rank: step.report.loss_by_rank.iter().copied().map(Some).collect(),
        learning_rate: Some(step.rates.learning_rate),
        parameter_momentum: Some(step.rates.parameter_momentum),
        statistics_momentum: Some(step.rates.statistics_momentum),
        gradient_norm: Some(step.report.gradient_norm),
        loss_scale: step.report.scaling.map(|scaling| scaling.scale),
        repeats: step.report.scaling.map(|scaling| scaling.n_repeats),
        images_per_second: Some(step.images_per_second),
        data_wait: Some(step.data_wait),
        bottleneck: step.bottleneck,
        generation: step.generation.0,
        recovery: step.regroup.map(phases),
        measures: step.report.measures.clone(),
        initial_measures: step.report.initial_measures.clone(),
        chain: Some(chain::START.to_owned()),
    }
}

fn phases(timing: RegroupTiming) -> RegroupPhases {
    RegroupPhases {
        noticed: timing.noticed.as_secs_f64(),
        aborted: timing.aborted.as_secs_f64(),
        placed: timing.placed.as_secs_f64(),
        met: timing.met.as_secs_f64(),
        state: timing.state.as_secs_f64(),
        first_step: timing.first_step.as_secs_f64(),
    }
}

/// Returns the step of a line of metrics, evaluations or samples, or `None` if the line is not valid.
pub(crate) fn step_of(line: &str) -> Option<Step> {
    #[derive(Deserialize)]
    struct Key {
        step: Step,
    }
    serde_json::from_str::<Key>(line).ok().map(|key| key.step)
}

#[cfg(test)]
mod tests;
