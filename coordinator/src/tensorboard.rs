//! `--tensorboard`: a child process exports the metrics while the run trains, so that its failure ends no run.

use std::io::Read;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use m2t_common::{UsageError, refuse, usage};

/// Dropping it waits until the last step is exported.
pub struct TensorBoardExport(Child);

impl TensorBoardExport {
    /// `logs` is the value of the option.
    pub fn start(output: &Path, logs: Option<&Path>) -> Result<Self, UsageError> {
        let program = std::env::current_exe()
            .map_err(UsageError::of)?
            .with_file_name("m2t");
        let child = Command::new(&program)
            .args(["export-live", "--"])
            .arg(output)
            .args(logs)
            .env_remove(m2t_system::PARENT_ENV_VAR)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            // Ctrl-C must not reach it before the run has stopped.
            .process_group(0)
            .spawn();
        let mut export =
            Self(child.map_err(|error| usage!("--tensorboard needs {}: {error}", program.display()))?);

        // It prints a line once it has its folder.
        let said = export.0.stdout.as_mut().map(|out| out.read_exact(&mut [0]));
        if !matches!(said, Some(Ok(()))) {
            refuse!("cannot begin with this --tensorboard, for the reason above");
        }
        Ok(export)
    }
}

impl Drop for TensorBoardExport {
    fn drop(&mut self) {
        // Waiting closes its input, which ends it. It reports its own failure.
        let _ = self.0.wait();
    }
}
