//! Builds the programs of a release, for the oldest C library that torch runs with.

use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;

use crate::set_up::{self, Libtorch};
use crate::workspace::{self, Workspace};

/// Programs that install the compilers of `deploy/release/toolchain.sh`.
const INSTALLERS: [&str; 3] = ["micromamba", "mamba", "conda"];
const BUILD: &str = "build --locked --profile dist --workspace --bin m2t --bin m2t-coordinator --bin m2t-trainer --bin m2t-worker";

/// Returns the folder of the programs. Without an installer, they are built for this machine's C library.
pub(crate) fn build(workspace: &Workspace) -> Result<PathBuf> {
    set_up::libtorch(workspace, Libtorch::Cpu)?;
    let mut cargo = workspace.cargo(BUILD);
    let runs = |program: &&str| Command::new(program).arg("--version").output().is_ok();
    let Some(installer) = INSTALLERS.into_iter().find(runs) else {
        eprintln!(
            "warning: the packages will need the C library of this machine; for glibc 2.28, install one of {}",
            INSTALLERS.join(", ")
        );
        workspace::run(&mut cargo)?;
        return Ok(workspace.target.join(crate::DIST));
    };
    // A folder of its own, because cargo builds everything again when the compiler changes.
    let target = workspace.target.join("glibc-2.28");
    let toolchain = target.join("toolchain");
    let script = workspace.root.join("deploy/release/toolchain.sh");
    workspace::run(workspace.command(script, installer).arg(&toolchain))?;
    cargo
        .env("CARGO_TARGET_DIR", &target)
        .env(
            "CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_LINKER",
            toolchain.join("cc"),
        )
        .env("CC", toolchain.join("cc"))
        .env("CXX", toolchain.join("c++"));
    workspace::run(&mut cargo)?;
    Ok(target.join(crate::DIST))
}
