//! Builds, starts and follows the real programs, for benchmarks and chaos runs.

pub(crate) mod machines;
pub(crate) mod member;
pub(crate) mod steps;

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use m2t_common::status::Status;

use crate::interrupt::Interrupt;
use crate::workspace::Workspace;

/// Builds all programs. Cargo would select other features for fewer packages, and rebuild their dependencies.
pub(crate) fn build(workspace: &Workspace, interrupt: &Interrupt) -> Result<()> {
    let command = workspace.cargo(&["build", "--release", "--bins", "--quiet", "--workspace"]);
    run(workspace, interrupt, command)
}

/// Prints a command and runs it.
pub(crate) fn run(workspace: &Workspace, interrupt: &Interrupt, mut command: Command) -> Result<()> {
    eprintln!("$ {}", workspace.typed(&command));
    let mut child = command
        .spawn()
        .with_context(|| format!("cannot run `{}`", workspace.typed(&command)))?;
    let status = interrupt.wait(&mut child)?;
    ensure!(
        status.success(),
        "`{}` failed ({status})",
        workspace.typed(&command)
    );
    Ok(())
}

/// Deletes a folder with everything in it, and creates it again.
pub(crate) fn empty_folder(folder: &Path) -> Result<()> {
    match std::fs::remove_dir_all(folder) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            return Err(error).with_context(|| format!("cannot empty {}", folder.display()));
        }
        _ => {}
    }
    std::fs::create_dir_all(folder).with_context(|| format!("cannot create {}", folder.display()))
}

/// Generates 640 small photographs in `FOLDER/train`.
pub(crate) fn make_data(workspace: &Workspace, folder: &Path) -> Result<()> {
    let made = Command::new(workspace.program("m2t"))
        .args(["data", "synth", "--classes", "4", "--train-per-class", "160"])
        .args(["--val-per-class", "1", "--pixels", "48"])
        .arg(folder)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .status()
        .context("cannot run m2t")?;
    ensure!(made.success(), "`m2t data synth` failed ({made})");
    Ok(())
}

pub(crate) fn require_running(coordinator: &mut member::Member, log: &Path) -> Result<()> {
    if let Some(status) = coordinator.ended()? {
        bail!("the coordinator ended ({status}); its log is {}", log.display());
    }
    Ok(())
}

/// Summarises a status for an error message.
pub(crate) fn in_short(status: Option<&Status>) -> String {
    let Some(status) = status else {
        return "the coordinator does not answer".to_owned();
    };
    let machines: Vec<String> = status
        .machines
        .iter()
        .map(|machine| format!("machine {} is {}", machine.name, machine.state))
        .collect();
    format!(
        "the run is {:?} ({}); {}",
        status.phase,
        status.reason,
        machines.join(", ")
    )
}
