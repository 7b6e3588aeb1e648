//! Tools of other projects, which may be missing on this machine.

use std::process::{Command, Output};

pub(crate) use testbed::tool;

/// Runs a command, which must succeed, and returns its output.
pub(crate) fn succeed(command: &mut Command) -> String {
    let Output {
        status,
        stdout,
        stderr,
    } = command.output().unwrap();
    let said = format!(
        "{}{}",
        String::from_utf8_lossy(&stdout),
        String::from_utf8_lossy(&stderr)
    );
    assert!(status.success(), "{command:?} ended with {status}\n{said}");
    said
}
