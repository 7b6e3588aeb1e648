//! `cargo xtask demo`: builds the programs, then runs `m2t demo` in `target/demo/`.

use std::os::unix::process::CommandExt;
use std::process::Command;

use anyhow::{Context, Error, Result};

use crate::interrupt::Interrupt;
use crate::workspace::Workspace;
use crate::{fleet, set_up};

/// Returns only if something fails.
pub(crate) fn run(workspace: &Workspace, interrupt: &Interrupt) -> Result<()> {
    set_up::run(workspace)?;
    fleet::build(workspace, interrupt)?;
    let folder = workspace.target.join("demo");
    std::fs::create_dir_all(&folder).with_context(|| format!("cannot create {}", folder.display()))?;
    let mut demo = Command::new(workspace.program("m2t"));
    demo.arg("demo").current_dir(folder);
    Err(Error::from(demo.exec()).context("cannot run m2t demo"))
}
