//! Tests that cannot run on this machine.
//!
//! Rust's test harness knows no skipping at run time. Such a test prints a line that begins with `skipped:`, and
//! returns. `cargo xtask test` counts it as skipped instead of passed, and with `--no-skips` as failed.

use std::fmt::Display;
use std::path::PathBuf;

/// Marks the calling test as skipped. `lack` says what is missing, and how to get it.
#[expect(clippy::print_stdout, reason = "a skipped test says so")]
pub fn skip(lack: impl Display) {
    println!("skipped: {lack}");
}

/// Returns the path of another project's program. If it is not installed, the test is skipped.
pub fn tool(name: &str) -> Option<PathBuf> {
    let found = installed(name);
    if found.is_none() {
        skip(format_args!("{name} is not installed"));
    }
    found
}

/// Searches `PATH`, and the folders of system programs, which a user's `PATH` often omits.
pub(crate) fn installed(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let folders = std::env::split_paths(&path).chain(["/usr/sbin".into(), "/sbin".into()]);
    folders
        .map(|folder| folder.join(name))
        .find(|path| path.is_file())
}
