//! The output folder: recipe, metrics, log, events, evaluations, ledger. Only the coordinator writes it.

mod append_file;
pub(crate) mod metrics;
mod samples;
mod train_log;

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use anyhow::Context;
use m2t_common::coordinator_file::{COORDINATOR_FILE, CoordinatorFile};
use m2t_common::evaluation::EvaluationLine;
use m2t_common::ledger::{LEDGER_FILE, RunLedger, SampleLine};
use m2t_common::recipe::LedgerDetail;
use m2t_common::{Recipe, Step, UsageError};
use m2t_coordinator_core::CommittedStep;
use m2t_run_files::seal::{SEAL, Seal};
use m2t_run_files::{EVALUATIONS, EVENTS, LogLine, LoggedEvent, METRICS, RECIPE, TRAIN_LOG};
use m2t_system::{LockOutcome, disk_advice};

use append_file::AppendFile;
use samples::SamplesFile;

pub(crate) struct OutputFolder {
    folder: PathBuf,
    probe: String,
    metrics: AppendFile,
    train_log: AppendFile,
    events: AppendFile,
    evaluations: AppendFile,
    /// `None` if the samples of each step are not recorded.
    samples: Option<SamplesFile>,
    /// The newest ledger, unless it is written.
    ledger: Option<RunLedger>,
    /// Holds the lock on the folder. The kernel releases it when the process ends, however it ends.
    _lock: File,
}

impl OutputFolder {
    /// Creates the folder if necessary, and locks it against a second coordinator.
    pub(crate) fn open(folder: &Path) -> anyhow::Result<Self> {
        fs::create_dir_all(folder).map_err(|e| {
            UsageError::new(format!(
                "could not create the output folder {}: {e}; choose another with --output or --experiment-name",
                folder.display()
            ))
        })?;
        let unusable = |error: DiskError| UsageError::new(error.to_string());
        let lock = open(&folder.join(".lock")).map_err(unusable)?;
        let shown = folder.display();
        match m2t_system::lock(&lock) {
            LockOutcome::Locked => {}
            LockOutcome::LockedByFcntl => tracing::info!(
                "the file system of {shown} has no flock; the folder is locked with fcntl instead"
            ),
            LockOutcome::Unsupported => tracing::warn!(
                "the file system of {shown} has no locks; never start a second coordinator with this folder"
            ),
            LockOutcome::Taken => {
                let problem = format!(
                    "another coordinator works in the output folder {shown}; stop it, or choose another folder with --output or --experiment-name"
                );
                return Err(UsageError::new(problem).into());
            }
        }
        let lines = |name: &str, step_of| AppendFile::open(&folder.join(name), step_of).map_err(unusable);
        Ok(Self {
            probe: write_probe(folder).map_err(unusable)?,
            metrics: lines(METRICS, metrics::step_of)?.chained(),
            train_log: lines(TRAIN_LOG, |line| LogLine::parse(line).map(|line| line.step))?,
            events: lines(EVENTS, |_| None)?,
            evaluations: lines(EVALUATIONS, metrics::step_of)?,
            samples: None,
            ledger: None,
            folder: folder.to_owned(),
            _lock: lock,
        })
    }

    pub(crate) fn folder(&self) -> &Path {
        &self.folder
    }

    pub(crate) fn probe(&self) -> &str {
        &self.probe
    }

    pub(crate) fn write_recipe(&self, recipe: &Recipe) -> anyhow::Result<()> {
        let mut json = serde_json::to_vec_pretty(recipe).context("a recipe is plain data")?;
        json.push(b'\n');
        Ok(replace(&self.folder.join(RECIPE), &json)?)
    }

    pub(crate) fn set_ledger(&mut self, ledger: RunLedger) {
        self.ledger = Some(ledger);
    }

    /// Tells machines that share the folder where the coordinator listens, or that the run is finished; `None` if
    /// no coordinator listens. Only logs a failure, because the address can also be given by hand.
    pub(crate) fn announce(&self, content: Option<&CoordinatorFile>) {
        let path = self.folder.join(COORDINATOR_FILE);
        let written = match content {
            Some(content) => replace(&path, &serde_json::to_vec(content).expect("it is plain data")),
            None => remove(&path),
        };
        if let Err(error) = written {
            tracing::warn!("{error}; name the coordinator's address with --coordinator on other machines");
        }
    }

    pub(crate) fn add_step(&mut self, step: &CommittedStep) {
        self.metrics.add(&json_line(&metrics::line(step)));
        self.train_log.add(&train_log::line(step));
    }

    /// Starts recording the samples of each step if `detail` asks for them. `upto` is the last step of
    /// metrics and log. Returns the last recorded step, or `upto` if samples are not recorded.
    pub(crate) fn keep_samples(&mut self, detail: LedgerDetail, upto: Step) -> anyhow::Result<Step> {
        self.samples = SamplesFile::open(&self.folder, detail, upto)?;
        Ok(self.samples.as_ref().map_or(upto, SamplesFile::last))
    }

    pub(crate) fn add_samples(&mut self, line: &SampleLine) {
        if let Some(samples) = &mut self.samples {
            samples.add(line);
        }
    }

    pub(crate) fn add_evaluation(&mut self, evaluation: &EvaluationLine) {
        self.evaluations.add(&json_line(evaluation));
    }

    /// Returns all evaluations, oldest first.
    pub(crate) fn evaluations(&self) -> Result<Vec<EvaluationLine>, DiskError> {
        self.evaluations.all(|line| serde_json::from_str(line).ok())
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

    /// Returns the last step that metrics and log both contain, and removes what a crash left after it. If
    /// one of the two files is gone, the other one counts.
    pub(crate) fn last_step(&mut self) -> Result<Step, DiskError> {
        let (in_metrics, in_log) = (self.metrics.last_step()?, self.train_log.last_step()?);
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

    pub(crate) fn add_event(&mut self, event: &LoggedEvent) {
        self.events.add(&json_line(event));
    }

    /// Writes everything that was added. What could not be written waits for the next call. Tries every file, and
    /// returns the first problem.
    pub(crate) fn write(&mut self) -> Result<(), DiskError> {
        let written: Vec<Result<(), DiskError>> = self.files_mut().map(AppendFile::write).collect();
        written.into_iter().collect::<Result<(), DiskError>>()?;
        if let Some(ledger) = &self.ledger {
            let json = serde_json::to_vec(ledger).expect("a ledger is plain data");
            replace(&self.folder.join(LEDGER_FILE), &json)?;
            self.ledger = None;
        }
        Ok(())
    }

    /// Returns the last step in the metrics file.
    pub(crate) fn last_written(&self) -> Result<Option<Step>, DiskError> {
        self.metrics.last_step()
    }

    /// Returns the head of the hash chain at `step`; `None` unless the metrics of that step are written.
    pub(crate) fn head_at(&self, step: Step) -> Result<Option<String>, DiskError> {
        self.metrics.head_at(step)
    }

    /// Makes the written steps survive a power failure.
    pub(crate) fn sync_steps(&self) -> Result<(), DiskError> {
        self.metrics.sync().and_then(|()| self.train_log.sync())
    }

    /// Writes the seal of a finished run, and returns its digest.
    pub(crate) fn seal(&mut self) -> Result<String, DiskError> {
        self.files_mut().try_for_each(|file| file.sync())?;
        let seal = Seal::compute(&self.folder).map_err(|cause| DiskError::read(&self.folder, cause))?;
        replace(&self.folder.join(SEAL), seal.0.as_bytes())?;
        m2t_system::sync_folder(&self.folder).map_err(|cause| DiskError::write(&self.folder, cause))?;
        Ok(seal.digest())
    }

    pub(crate) fn remove_seal(&self) -> Result<(), DiskError> {
        remove(&self.folder.join(SEAL))
    }

    /// Returns the number of lines that wait in memory, and of those that no longer fitted.
    pub(crate) fn n_waiting_and_lost(&mut self) -> (u64, u64) {
        let counts = self.files_mut().map(|file| (file.n_waiting(), file.n_lost()));
        counts.fold((0, 0), |sum, file| (sum.0 + file.0, sum.1 + file.1))
    }

    fn files_mut(&mut self) -> impl Iterator<Item = &mut AppendFile> {
        let samples = self.samples.as_mut().map(SamplesFile::lines_mut);
        let files = [
            &mut self.metrics,
            &mut self.train_log,
            &mut self.evaluations,
            &mut self.events,
        ];
        files.into_iter().chain(samples)
    }
}

fn json_line(content: &impl serde::Serialize) -> String {
    let mut line = serde_json::to_string(content).expect("lines of the output folder are plain data");
    line.push('\n');
    line
}

/// Returns the unique text of `.probe`, and writes the file if necessary. A machine that reads this text in
/// its output folder shares the folder. The text survives restarts, so that machines need not check again.
fn write_probe(folder: &Path) -> Result<String, DiskError> {
    if let Ok(probe) = fs::read_to_string(folder.join(".probe"))
        && blake3::Hash::from_hex(&probe).is_ok()
    {
        return Ok(probe);
    }
    let moment = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap_or_default();
    let seed = format!(
        "{} {} {}",
        folder.display(),
        std::process::id(),
        moment.as_nanos()
    );
    let probe = blake3::hash(seed.as_bytes()).to_hex().to_string();
    replace(&folder.join(".probe"), probe.as_bytes())?;
    Ok(probe)
}

/// Opens or creates a file for reading and writing.
fn open(path: &Path) -> Result<File, DiskError> {
    let mut options = OpenOptions::new();
    let opened = options
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(path);
    opened.map_err(|cause| DiskError::write(path, cause))
}

fn remove(path: &Path) -> Result<(), DiskError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(DiskError::write(path, error)),
        _ => Ok(()),
    }
}

/// Replaces a file atomically: readers see the old content or the new.
pub(crate) fn replace(path: &Path, content: &[u8]) -> Result<(), DiskError> {
    replace_by(path, |anew| anew.write_all(content))
}

/// Replaces a file atomically with what `write` writes.
fn replace_by(path: &Path, write: impl FnOnce(&mut File) -> io::Result<()>) -> Result<(), DiskError> {
    let beside = path.with_extension("new");
    let put_there = || -> io::Result<()> {
        let mut file = File::create(&beside)?;
        write(&mut file)?;
        file.sync_all()?;
        fs::rename(&beside, path)
    };
    put_there().map_err(|cause| DiskError::write(path, cause))
}

/// A file of the run that could not be read or written.
#[derive(Debug, thiserror::Error)]
#[error("could not {access} {}: {cause}; {}", path.display(), disk_advice(cause))]
pub(crate) struct DiskError {
    access: &'static str,
    path: PathBuf,
    cause: io::Error,
}

impl DiskError {
    pub(crate) fn read(path: &Path, cause: io::Error) -> Self {
        Self {
            access: "read",
            path: path.to_owned(),
            cause,
        }
    }

    pub(crate) fn write(path: &Path, cause: io::Error) -> Self {
        Self {
            access: "write",
            path: path.to_owned(),
            cause,
        }
    }
}

#[cfg(test)]
mod tests;
