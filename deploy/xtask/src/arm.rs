//! `cargo xtask arm`: builds the programs for ARM Linux on x86-64, and tests them under qemu.
//!
//! An emulated program cannot start another ARM binary. So a wrapper script takes the place of each of the four
//! programs, and this command leaves out the tests that start their own binary again.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

use anyhow::{Result, bail, ensure};
use clap::Args;
use m2t_system::shell_word;

use crate::gate::FEATURES;
use crate::set_up::{self, INSTALLERS};
use crate::workspace::{self, Workspace};
use crate::{RELEASE, WrongUsage, target_variable};

const TARGET: &str = "aarch64-unknown-linux-gnu";
const PROGRAMS: [&str; 4] = ["m2t", "m2t-coordinator", "m2t-trainer", "m2t-worker"];
/// Test programs by cargo's options, and filters for their tests.
const TESTS: [(&str, &str); 4] = [
    ("-pm2t-pictures --lib", "processors:: the_same_bits"),
    (
        "-pm2t-torch --lib",
        "convolution::tests::each_method norm::tests flat::tests",
    ),
    ("-pm2t-torch --test integration", "cpu_kernels"),
    ("-pm2t-trainer --test parity", "warm_lars_1rank_batch::float64"),
];

#[derive(Args)]
pub(crate) struct Options {
    /// The emulated processor; `target/arm/toolchain/run -cpu help` lists them
    #[arg(long, default_value = "neoverse-n1")]
    cpu: String,
    /// Instead of testing, count the instructions of a step with m2t's kernels and with libtorch's
    #[arg(long)]
    count: bool,
}

/// What builds and runs programs for ARM.
struct Cross<'a> {
    workspace: &'a Workspace,
    folder: PathBuf,
    toolchain: PathBuf,
    cpu: &'a str,
}

pub(crate) fn run(workspace: &Workspace, options: &Options) -> Result<ExitCode> {
    let cross = Cross::install(workspace, &options.cpu)?;
    let programs = cross.build_programs()?;
    if options.count {
        return crate::exec(cross.script("count.py").arg(programs));
    }

    for (program, filters) in TESTS {
        cross.test(program, filters)?;
    }

    let native = crate::build(workspace, RELEASE, crate::WITH_TOOLS)?;
    workspace::run(cross.script("runs.py").args([programs, native]))?;
    println!("arm: passed, on an emulated {}", options.cpu);
    Ok(ExitCode::SUCCESS)
}

impl<'a> Cross<'a> {
    fn install(workspace: &'a Workspace, cpu: &'a str) -> Result<Self> {
        if !cfg!(target_arch = "x86_64") {
            bail!(WrongUsage(
                "this command needs x86-64; on ARM, run `cargo xtask test`".to_owned()
            ));
        }
        let Some(installer) = set_up::installer() else {
            let installers = INSTALLERS.join(", ");
            bail!(WrongUsage(format!(
                "compiler and emulator come from conda-forge; install one of {installers}"
            )));
        };

        let folder = workspace.target.join("arm");
        let toolchain = folder.join("toolchain");
        fs::create_dir_all(&folder)?;
        let script = workspace.root.join("tests/trials/arm/toolchain.sh");
        workspace::run(workspace.command(script, installer).arg(&toolchain))?;
        set_up::libtorch_for_arm(&folder.join("libtorch"))?;

        Ok(Self {
            workspace,
            folder,
            toolchain,
            cpu,
        })
    }

    /// Returns a folder with a script in each program's place.
    fn build_programs(&self) -> Result<PathBuf> {
        let names = PROGRAMS.map(|name| format!("--bin={name}"));
        workspace::run(self.cargo("build --workspace").args(names))?;

        let built = self.workspace.target.join(TARGET).join(RELEASE);
        let programs = self.folder.join("programs");
        fs::create_dir_all(&programs)?;
        for name in PROGRAMS {
            let program = programs.join(format!("{name}.arm"));
            fs::copy(built.join(name), &program)?;

            let line = format!(
                "exec {} -0 {name} {}",
                shell_word(self.toolchain.join("run")),
                shell_word(&program)
            );
            workspace::write_script(&programs.join(name), &line)?;
        }
        Ok(programs)
    }

    /// Fails if a filter selects no test, as after a change of names.
    fn test(&self, program: &str, filters: &str) -> Result<()> {
        let cargo = || self.cargo(&format!("test {FEATURES} {program}"));
        workspace::run(cargo().arg("--no-run"))?;

        let listed = String::from_utf8(cargo().args(["--", "--list"]).output()?.stdout)?;
        for filter in filters.split(' ') {
            ensure!(
                listed.contains(filter),
                "`{program}` has no test with `{filter}` in its name"
            );
        }

        let mut tests = cargo();
        tests.env("CXX", self.toolchain.join("c++"));
        workspace::run(tests.arg("--").args(filters.split(' ')))
    }

    fn cargo(&self, arguments: &str) -> Command {
        let mut cargo = self
            .workspace
            .cargo(&format!("{arguments} --release --target {TARGET}"));
        let tool = |name: &str| self.toolchain.join(name);
        let sysroot = format!("--sysroot={}", tool("rust").display());

        cargo
            .env(target_variable("aarch64", "LINKER"), tool("cc"))
            .env(target_variable("aarch64", "RUNNER"), tool("run"))
            // Unlike RUSTFLAGS, it may hold spaces, and overrides the flags that a user has set for x86-64.
            .env("CARGO_ENCODED_RUSTFLAGS", sysroot)
            .env("CC_aarch64_unknown_linux_gnu", tool("cc"))
            .env("CXX_aarch64_unknown_linux_gnu", tool("c++"))
            .env("AR_aarch64_unknown_linux_gnu", tool("ar"))
            .env("LIBTORCH", self.folder.join("libtorch/torch"))
            .env_remove("LIBTORCH_USE_PYTORCH")
            .env("M2T_EMULATOR", tool("run"))
            .env("QEMU_CPU", self.cpu);
        cargo
    }

    fn script(&self, name: &str) -> Command {
        let mut python = self
            .workspace
            .command("python3", &format!("-B tests/trials/arm/{name}"));
        python.env("QEMU_CPU", self.cpu);
        python
    }
}
