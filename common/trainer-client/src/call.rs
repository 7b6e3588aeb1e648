//! Runs the trainer, and reads its answer or its error.

use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use m2t_program::log::{ENV_VAR, LogFormat};
use serde::de::DeserializeOwned;

pub(crate) const PROGRAM: &str = "m2t-trainer";

#[derive(Clone, Debug)]
pub struct Trainer {
    pub(crate) program: PathBuf,
}

#[derive(Debug, thiserror::Error)]
pub enum TrainerError {
    #[error("cannot run {}: {cause}; install all programs of m2t in one folder", program.display())]
    Start { program: PathBuf, cause: io::Error },
    /// The trainer's last line.
    #[error("{0}")]
    Failed(String),
    #[error("{} is of another version (it printed {said:?}); install all programs of m2t together", program.display())]
    Answer { program: PathBuf, said: String },
}

impl Trainer {
    pub fn at(program: &Path) -> Self {
        let program = program.to_owned();
        Self { program }
    }

    /// Returns the trainer in the folder of the running program.
    pub fn installed() -> Result<Self, TrainerError> {
        let this = std::env::current_exe().map_err(|cause| TrainerError::Start {
            program: PROGRAM.into(),
            cause,
        })?;
        Ok(Self::at(&this.with_file_name(PROGRAM)))
    }

    pub(crate) fn command(&self, arguments: impl IntoIterator<Item: AsRef<OsStr>>) -> Command {
        Self::prepared(Command::new(&self.program), arguments)
    }

    /// Like [`Self::command`], for one that only reads or imports weights. `m2t` has these too, and starts without libtorch.
    pub(crate) fn reader(&self, arguments: impl IntoIterator<Item: AsRef<OsStr>>) -> Command {
        let front = self.program.with_file_name("m2t");
        if !front.is_file() {
            return self.command(arguments);
        }

        let mut command = Command::new(front);
        command.arg("read");
        Self::prepared(command, arguments)
    }

    fn prepared(mut command: Command, arguments: impl IntoIterator<Item: AsRef<OsStr>>) -> Command {
        command.args(arguments).stdin(Stdio::null());
        // The trainer is not the child of the process that this variable names.
        command.env_remove(m2t_system::PARENT_ENV_VAR);
        // An error is read as a plain sentence.
        command.env(ENV_VAR, LogFormat::Human.name());
        // A trainer opens no GPU without this, which `m2t-worker` sets too.
        command.env("NCCL_NVLS_ENABLE", "0");
        command
    }

    /// Returns what the command printed.
    pub(crate) fn text(&self, command: &mut Command) -> Result<String, TrainerError> {
        let output = command.output().map_err(|cause| TrainerError::Start {
            program: self.program.clone(),
            cause,
        })?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned());
        }

        let said = String::from_utf8_lossy(&output.stderr);
        Err(TrainerError::Failed(match said.trim().lines().last() {
            Some(line) => {
                let reason = line.trim().trim_start_matches("m2t-trainer: ");
                reason.trim_start_matches("m2t: ").to_owned()
            }
            None => format!("it exited without a message ({PROGRAM}, {})", output.status),
        }))
    }

    pub(crate) fn json<T: DeserializeOwned>(&self, command: &mut Command) -> Result<T, TrainerError> {
        let said = self.text(command)?;
        serde_json::from_str(&said).map_err(|_| self.unexpected(&said))
    }

    pub(crate) fn unexpected(&self, said: &str) -> TrainerError {
        TrainerError::Answer {
            program: self.program.clone(),
            said: said.chars().take(200).collect(),
        }
    }
}
