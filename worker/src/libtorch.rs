//! Asks the trainer for the build of its libtorch, because the daemon does not link it.

use std::path::Path;
use std::process::{Command, Stdio};

use m2t_common::libtorch::COMMAND;

/// Returns the name of the build. It is empty if the program `trainer` does not answer; its start then says why.
pub fn build(trainer: &Path) -> String {
    let answer = Command::new(trainer).arg(COMMAND).stdin(Stdio::null()).output();
    let said = answer.ok().filter(|answer| answer.status.success());
    let said = said.map(|answer| String::from_utf8_lossy(&answer.stdout).into_owned());
    said.unwrap_or_default()
        .lines()
        .last()
        .unwrap_or_default()
        .to_owned()
}
