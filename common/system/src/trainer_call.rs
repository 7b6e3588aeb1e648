//! Short calls of `m2t-trainer` by programs that have no libtorch.

use std::ffi::OsStr;
use std::io::IsTerminal;
use std::path::Path;
use std::process::{Command, Stdio};

use m2t_common::recipe::facts::Pretrained;
use m2t_common::{UsageError, usage};

/// Runs the trainer beside this program, and returns what it printed. The error is the trainer's last line.
pub fn call_trainer(arguments: &[impl AsRef<OsStr>]) -> Result<String, UsageError> {
    call(arguments, Stdio::piped())
}

/// Fetches and reads pretrained weights. A terminal shows the progress of a download.
pub fn describe_weights(source: &str) -> Result<Pretrained, UsageError> {
    let arguments = ["import", "--describe", "--encoder-only", "--", source];
    let said = if std::io::stderr().is_terminal() {
        call(&arguments, Stdio::inherit()).map_err(|_| usage!("cannot begin with --init {source}"))?
    } else {
        call_trainer(&arguments).map_err(|error| usage!("--init: {error}"))?
    };
    serde_json::from_str(&said).map_err(|_| usage!("m2t-trainer is of another version"))
}

/// Returns a value of `--init` that means the same in every folder.
pub fn weights_source(typed: &str) -> String {
    let path = std::path::absolute(typed)
        .ok()
        .filter(|_| Path::new(typed).exists());
    path.and_then(|path| path.to_str().map(str::to_owned))
        .unwrap_or_else(|| typed.to_owned())
}

fn call(arguments: &[impl AsRef<OsStr>], errors: Stdio) -> Result<String, UsageError> {
    let this = std::env::current_exe().map_err(|error| usage!("cannot find this program's path: {error}"))?;
    let trainer = this.with_file_name("m2t-trainer");
    let mut command = Command::new(&trainer);
    command.args(arguments).stdin(Stdio::null()).stderr(errors);
    // The trainer is not the child of the process that this variable names, and an error is read as a plain sentence.
    command.env_remove(crate::PARENT_ENV_VAR).env_remove("M2T_LOG");
    // A trainer opens no GPU without this, which `m2t-worker` sets too.
    command.env("NCCL_NVLS_ENABLE", "0");
    let output = command.output().map_err(|error| {
        usage!(
            "cannot run {}: {error}; install all programs of m2t in one folder",
            trainer.display()
        )
    })?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let said = String::from_utf8_lossy(&output.stderr);
    Err(match said.lines().last() {
        Some(line) => usage!("{}", line.trim_start_matches("m2t-trainer: ")),
        None => usage!("m2t-trainer ended with {}", output.status),
    })
}
