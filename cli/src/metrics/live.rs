//! `--tensorboard`: a thread that exports the metrics while the run trains. Its failure ends no run.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;

use m2t_common::usage;
use m2t_program::log::write_stderr;
use m2t_run_files::names::ends_of;
use m2t_run_files::{EventSummary, Warnings};

use super::{POLL_INTERVAL, RunExport, safe};

/// The folder of the event file in the output folder, unless another is named.
const USUAL_LOGS: &str = "tensorboard";
/// Has the path of the run whose events a folder holds.
const OWNER: &str = ".m2t-run";

pub(crate) struct LiveExport {
    /// A message begins the export, and the end of the channel finishes it.
    control: Sender<()>,
    thread: JoinHandle<()>,
}

impl LiveExport {
    /// Writes no event yet. Fails if the folder `logs` cannot be made.
    pub(crate) fn prepare(run: &Path, logs: Option<&Path>) -> anyhow::Result<Self> {
        let run = run.to_owned();
        let name = m2t_run_files::names::names(std::slice::from_ref(&run)).concat();
        let folder = match logs {
            None => run.join(USUAL_LOGS),
            Some(logs) => {
                std::fs::create_dir_all(logs).map_err(|error| {
                    usage!(
                        "cannot make the folder {}: {error}; give --tensorboard another",
                        logs.display()
                    )
                })?;
                own_folder(logs, &run)?
            }
        };

        let (control, orders) = channel();
        let thread = std::thread::Builder::new().spawn(move || {
            if orders.recv().is_ok()
                && let Err(error) = follow(&run, name, &folder, &orders)
            {
                write_stderr(&format!(
                    "m2t: the log for TensorBoard ends here: {error:#}; m2t metrics can write it later"
                ));
            }
        })?;
        Ok(Self { control, thread })
    }

    pub(crate) fn begin(&self) {
        // Sending fails if the export has failed, which it has said.
        let _ = self.control.send(());
    }

    /// Exports the rest, if the export has begun.
    pub(crate) fn finish(self) {
        drop(self.control);
        // A panic has printed its message.
        let _ = self.thread.join();
    }
}

/// Returns the folder in `logs` with the shortest name for `run` that no other run has taken.
fn own_folder(logs: &Path, run: &Path) -> std::io::Result<PathBuf> {
    let run = std::path::absolute(run)?.components().collect::<PathBuf>();
    let owner = run.as_os_str().as_encoded_bytes();
    let mut folders = ends_of(&run).map(|end| logs.join(safe(&end.to_string_lossy())));
    let is_free = |folder: &PathBuf| {
        std::fs::read(folder.join(OWNER))
            .ok()
            .is_none_or(|other| other == owner)
    };
    let folder = folders
        .find(is_free)
        .unwrap_or_else(|| logs.join(safe(&run.to_string_lossy())));

    std::fs::create_dir_all(&folder)?;
    std::fs::write(folder.join(OWNER), owner)?;
    Ok(folder)
}

/// Prints a line when it begins, and ends with its standard input.
pub fn export_live(run: &Path, logs: Option<&Path>, out: &mut impl Write) -> anyhow::Result<ExitCode> {
    let export = LiveExport::prepare(run, logs)?;
    writeln!(out)?;
    export.begin();
    std::io::copy(&mut std::io::stdin(), &mut std::io::sink())?;
    export.finish();
    Ok(ExitCode::SUCCESS)
}

fn follow(run: &Path, name: String, folder: &Path, orders: &Receiver<()>) -> anyhow::Result<()> {
    let goes_on = || orders.recv_timeout(POLL_INTERVAL) != Err(RecvTimeoutError::Disconnected);

    // The file is named after the first event, so that a continued run replaces it.
    let mut is_running = true;
    while EventSummary::read(run, &mut Warnings::default())?.span.is_none() {
        if !is_running {
            return Ok(());
        }
        is_running = goes_on();
    }

    let mut export = RunExport::open(run, name, Some(folder))?;
    while goes_on() {
        export.export_new(None)?;
    }

    export.export_new(None)?;
    export.evaluations_upto(u64::MAX, None)?;
    Ok(export.flush(None)?)
}
