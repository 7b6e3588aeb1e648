//! A stage that runs beside others. Its output goes to a file, and is printed when the stage is over.
//!
//! Linux counts the CPU time of a child when its parent waits for it, so the stages in between are not charged for it.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};

use crate::workspace::typed;

pub(super) struct Background {
    typed: String,
    log: PathBuf,
    child: Child,
}

impl Background {
    pub(super) fn start(command: &mut Command, log: PathBuf) -> Result<Self> {
        let typed = typed(command);
        eprintln!("$ {typed} >{} &", log.display());

        let file = File::create(&log)?;
        command
            .stdin(Stdio::null())
            .stdout(file.try_clone()?)
            .stderr(file);
        let child = command.spawn().with_context(|| format!("cannot run `{typed}`"))?;
        Ok(Self { typed, log, child })
    }

    pub(super) fn finish(mut self) -> Result<()> {
        let status = self.child.wait()?;
        eprint!("{}", String::from_utf8_lossy(&fs::read(&self.log)?));
        ensure!(status.success(), "`{}` failed ({status})", self.typed);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_output_and_the_exit_code() {
        let folder = tempfile::tempdir().unwrap();
        let log = folder.path().join("log");
        for code in [0, 3] {
            let line = format!("echo out; echo error >&2; exit {code}");
            let stage = Background::start(Command::new("sh").args(["-c", &line]), log.clone());

            assert_eq!(stage.unwrap().finish().is_ok(), code == 0);
            assert_eq!(fs::read_to_string(&log).unwrap(), "out\nerror\n");
        }
    }
}
