//! Runs `m2t` for the benchmarks that measure accuracy.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::SystemTime;

use anyhow::{Context, Result, ensure};
use m2t_common::protocol::manifest::MANIFEST_FILE;
use m2t_run_files::checkpoints::CheckpointFolder;
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};
use testbed::Binaries;
use testbed::measurement::{n_cores, rounded};

use crate::data_sets::DataSet;
use crate::json_lines;
use crate::plot::Point;

pub(crate) const KEEP_ALL: &str = "run.keep_checkpoints=1000000";

/// A top-1 accuracy and the error that the number of held-out images leaves, in %.
#[derive(Clone, Copy)]
pub(crate) struct Accuracy {
    pub(crate) top1: f64,
    pub(crate) standard_error: f64,
}

impl Accuracy {
    pub(crate) fn at(self, x: f64) -> Point {
        Point {
            x,
            y: self.top1,
            error: self.standard_error,
        }
    }
}

pub(crate) struct Checkpoint {
    pub(crate) folder: PathBuf,
    pub(crate) written_at: SystemTime,
}

/// Returns the command that trains on `data` with these keys of the recipe, or continues the run in `output`.
pub(crate) fn train(data: &DataSet, output: &Path, sets: &[String]) -> Command {
    let mut train = m2t("train");
    train.arg(&data.folder).arg("--output").arg(output);
    train.args(data.named_test_split());
    train.args(["--listen", "127.0.0.1:0"]);
    train.args(sets.iter().map(|set| format!("--set={set}")));
    train
}

/// Measures a run or a checkpoint with `m2t knn` or `m2t probe`, on all cores.
pub(crate) fn accuracy(method: &str, run: &Path, data: &DataSet, options: &[&str]) -> Result<Accuracy> {
    accuracy_on(n_cores(), method, run, data, options)
}

pub(crate) fn accuracy_on(
    n_threads: usize,
    method: &str,
    run: &Path,
    data: &DataSet,
    options: &[&str],
) -> Result<Accuracy> {
    let mut command = m2t(method);
    command.arg(run).arg("--data").arg(&data.folder).args(options);
    command.args(data.named_test_split());
    // The peers and the published figures count all images.
    command.arg("--keep-duplicates");
    command.arg(format!("--folds={}", data.n_folds));
    command.arg(format!("--threads={n_threads}"));
    let lines = json_lines(&mut command)?;
    let percent = |pointer| {
        let share = lines.first().and_then(|line| line.pointer(pointer)?.as_f64());
        anyhow::Ok(rounded(
            100.0 * share.with_context(|| format!("{command:?} printed no {pointer}"))?,
        ))
    };
    Ok(Accuracy {
        top1: percent("/top1")?,
        standard_error: percent("/standard_error")?,
    })
}

/// Returns the checkpoints of a finished run, oldest first.
pub(crate) fn checkpoints(run: &Path) -> Result<Vec<Checkpoint>> {
    let all = CheckpointFolder::of(run);
    let checkpoint = |name| {
        Ok(Checkpoint {
            folder: all.path(&name),
            written_at: all.path(&name).join(MANIFEST_FILE).metadata()?.modified()?,
        })
    };
    all.list_by_ledger()?
        .of_any_owner()
        .into_iter()
        .map(checkpoint)
        .collect()
}

pub(crate) fn m2t(subcommand: &str) -> Command {
    let mut command = Command::new(Binaries::get().path("m2t"));
    command.arg(subcommand);
    command
}

pub(crate) fn succeed(command: &mut Command) -> Result<()> {
    let status = command.stdin(Stdio::null()).stdout(std::io::stderr()).status()?;
    ensure!(status.success(), "{command:?} failed ({status})");
    Ok(())
}

/// Runs a command to its end, and returns the processor time of all its processes.
pub(crate) fn cpu_seconds(command: &mut Command) -> Result<f64> {
    let mut child = command.stdin(Stdio::null()).stdout(std::io::stderr()).spawn()?;
    // A process keeps its times until it is reaped.
    waitid(
        WaitId::Pid(Pid::from_child(&child)),
        WaitIdOptions::EXITED | WaitIdOptions::NOWAIT,
    )?;
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", child.id()))?;
    let status = child.wait()?;
    ensure!(status.success(), "{command:?} failed ({status})");
    // Fields 14 to 17 of proc_pid_stat(5): its own times and its children's, in hundredths of a second.
    let (_, fields) = stat.rsplit_once(") ").context("/proc/PID/stat has no name")?;
    let times = fields.split(' ').skip(11).take(4).map(str::parse::<f64>);
    Ok(times.sum::<Result<f64, _>>()? / 100.0)
}
