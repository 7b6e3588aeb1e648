//! `cargo xtask release`: builds the programs, and packs them with `deploy/release/package.sh`.

use std::process::Command;

use anyhow::Result;

use crate::interrupt::Interrupt;
use crate::workspace::Workspace;
use crate::{ReleaseArguments, fleet, set_up};

pub(crate) fn run(workspace: &Workspace, arguments: &ReleaseArguments, interrupt: &Interrupt) -> Result<()> {
    let programs = match &arguments.programs {
        Some(folder) => folder.clone(),
        None => {
            set_up::run(workspace)?;
            fleet::build(workspace, interrupt)?;
            workspace.target.join("release")
        }
    };
    let mut package = Command::new(workspace.root.join("deploy/release/package.sh"));
    package.arg(programs);
    package.arg(set_up::release_tools(workspace)?);
    package.arg(workspace.target.join("release-files"));
    fleet::run(workspace, interrupt, package)
}
