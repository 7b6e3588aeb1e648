//! `cargo xtask`: the development commands of this workspace, for people and for CI.
//!
//! Each command first does the set-up it needs, so a fresh clone needs no other preparation.

#![expect(clippy::print_stdout, reason = "the gate's summary goes to standard output")]

mod arm;
mod gate;
mod lint;
mod set_up;
mod workspace;

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result};
use clap::{Args, Parser};
use m2t_set_up::Variant;

use set_up::{INSTALLERS, Python};
use workspace::Workspace;

const DIST: &str = "dist";
const RELEASE: &str = "release";
/// Cargo would select other features for fewer packages, and rebuild their dependencies.
const PROGRAMS: &str = "--workspace --bin m2t --bin m2t-coordinator --bin m2t-trainer --bin m2t-worker";
/// The programs, and those that only tests and benchmarks run.
const WITH_TOOLS: &str = "--workspace --bins";
const DEMO_DURATION: &str =
    "On two cores, the demo takes 1 to 4 minutes. In a fresh clone, the build adds up to 20 minutes.";
const BENCH_USAGE: &str = "\
Usage: cargo xtask bench NAME [OPTIONS]

`cargo xtask bench NAME --help` builds the benchmarks, and lists the options of one.";

/// Development commands of m2t
#[derive(Parser)]
#[command(bin_name = "cargo xtask")]
enum Task {
    /// Install libtorch into .libtorch/; the other commands do this by themselves
    SetUp {
        /// Install libtorch for this machine's GPUs, or else for CUDA 13: 3.9 GB instead of 1.2
        #[arg(long)]
        cuda: bool,
        /// Install this build of libtorch: cu130, or cu126 for a V100 or a driver for CUDA 12
        #[arg(long = "for", value_name = "BUILD", conflicts_with = "cuda")]
        variant: Option<Variant>,
        /// Also install the linters, headers and Python packages of the whole gate: 5 GB
        #[arg(long)]
        gate: bool,
        /// Compile the first dependencies during the download
        #[arg(long)]
        compile: bool,
    },
    /// Run the core of the tests, those of one crate, or the whole gate
    Test(gate::Options),
    /// Run only the linters of Python, shell, JavaScript, C and C++
    Lint {
        /// Files to check [default: all of the clone]
        files: Vec<PathBuf>,
        /// Then run clippy on the whole workspace
        #[arg(long)]
        clippy: bool,
    },
    /// Build the programs and run `m2t demo` in target/demo/
    Demo,
    /// Measure the real programs, and print one line of JSON per result
    #[command(disable_help_flag = true)]
    Bench {
        /// Cargo's profile for the programs; both have the same settings
        #[arg(long, default_value = RELEASE, value_parser = [DIST, RELEASE])]
        profile: String,
        #[command(flatten)]
        passed_on: PassedOn,
    },
    /// Train under random faults, and compare the result with that of a run without faults
    Chaos(PassedOn),
    /// On x86-64: build the programs for ARM Linux, and test them under emulation
    Arm(arm::Options),
    /// Generate the reference pages in docs/ from the code
    Reference,
    /// Write the packages of a release to target/release-files/
    Release {
        /// Pack the programs in DIR instead of building them
        #[arg(long, value_name = "DIR")]
        programs: Option<PathBuf>,
    },
    /// Run a test for nextest, and print what it cost
    #[command(hide = true, disable_help_flag = true)]
    Cost {
        program: OsString,
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<OsString>,
    },
}

#[derive(Args)]
#[command(disable_help_flag = true)]
struct PassedOn {
    /// `--help` lists them
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    options: Vec<String>,
}

impl PassedOn {
    fn asks_only_for_help(&self) -> bool {
        let is_help = |option: &String| matches!(option.as_str(), "-h" | "--help" | "help");
        self.options.iter().all(is_help)
    }
}

/// A fault of the command line that clap cannot see.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct WrongUsage(String);

fn main() -> ExitCode {
    run(Task::parse()).unwrap_or_else(|error| {
        eprintln!("error: {error:#}");
        ExitCode::from(if error.is::<WrongUsage>() { 2 } else { 1 })
    })
}

fn run(task: Task) -> Result<ExitCode> {
    let workspace = Workspace::find()?;
    match task {
        Task::SetUp {
            cuda,
            variant,
            gate,
            compile,
        } => {
            let wanted = if cuda {
                Variant::for_gpus()?
            } else {
                variant.unwrap_or(Variant::Cpu)
            };
            if compile {
                set_up::libtorch_while_compiling(&workspace, wanted, RELEASE)?;
            } else {
                set_up::libtorch(&workspace, wanted)?;
            }
            if gate {
                set_up::lint_tools(&workspace)?;
                set_up::cuda_headers(&workspace)?;
                set_up::python(&workspace, Python::Tests)?;
            }
            println!("set-up: done");
            Ok(ExitCode::SUCCESS)
        }
        Task::Test(options) => gate::run(&workspace, &options),
        Task::Cost { program, arguments } => gate::cost::measure(&program, &arguments),
        Task::Lint { files, clippy } => {
            let code = lint::run(&workspace, &files)?;
            if clippy {
                workspace::run(&mut workspace.cargo(lint::CLIPPY))?;
            }
            Ok(code)
        }
        Task::Demo => {
            eprintln!("{DEMO_DURATION}");
            let folder = workspace.target.join("demo");
            std::fs::create_dir_all(&folder)?;
            let m2t = build(&workspace, RELEASE, PROGRAMS)?.join("m2t");
            exec(Command::new(m2t).arg("demo").current_dir(folder))
        }
        Task::Bench { passed_on, .. } if passed_on.asks_only_for_help() => {
            print!(
                "{BENCH_USAGE}\n\n{}",
                include_str!("../../../tests/benches/help.txt")
            );
            Ok(ExitCode::SUCCESS)
        }
        Task::Bench { profile, passed_on } => {
            let programs = build(&workspace, &profile, WITH_TOOLS)?;
            if passed_on
                .options
                .iter()
                .any(|option| option.starts_with("--against") || option == "distill" || option == "network")
            {
                set_up::python(&workspace, Python::Benchmarks)?;
            }
            if passed_on.options.iter().any(|option| option == "gpu-counts") {
                set_up::cuda_headers(&workspace)?;
                set_up::python(&workspace, Python::Tests)?;
            }

            let mut cargo = workspace.cargo(&format!("bench --quiet --workspace --profile {profile}"));
            cargo.args(["--bench", "programs", "--"]).args(passed_on.options);
            cargo.env("M2T_BINARIES", programs).env("M2T_PROFILE", profile);
            exec(cargo.env("PWD", std::env::current_dir()?))
        }
        Task::Chaos(PassedOn { options }) => {
            let options = options.join(" ");
            let name = if options.contains("--fake") {
                "chaos_with_fake"
            } else {
                "chaos_with_real"
            };
            let mut test = test_program(&workspace, "cluster")?;
            exec(test.args(["--", "--nocapture", name]).env("M2T_CHAOS", options))
        }
        Task::Arm(options) => arm::run(&workspace, &options),
        Task::Reference => {
            let mut test = test_program(&workspace, "commands")?;
            exec(test.arg("reference::").env("M2T_WRITE_REFERENCE", "1"))
        }
        Task::Release { programs } => {
            let folders = [
                programs.map_or_else(|| build_for_packages(&workspace), Ok)?,
                set_up::release_tools(&workspace)?,
                workspace.target.join("release-files"),
            ];
            exec(Command::new(workspace.root.join("deploy/release/package.sh")).args(folders))
        }
    }
}

/// Builds the programs that cargo's options `targets` select, and returns their folder.
fn build(workspace: &Workspace, profile: &str, targets: &str) -> Result<PathBuf> {
    set_up::libtorch_while_compiling(workspace, Variant::Cpu, profile)?;
    workspace::run(&mut workspace.cargo(&format!("build {targets} --profile {profile}")))?;
    Ok(workspace.target.join(profile))
}

/// Builds all programs, and returns the command that runs one test program.
fn test_program(workspace: &Workspace, name: &str) -> Result<Command> {
    build(workspace, RELEASE, WITH_TOOLS)?;
    Ok(workspace.cargo(&format!("test --quiet --release --workspace --test {name}")))
}

/// Builds the programs of a release for the oldest C library that torch runs with, and returns their folder. Without an
/// installer, they are built for this machine's C library.
fn build_for_packages(workspace: &Workspace) -> Result<PathBuf> {
    set_up::libtorch(workspace, Variant::Cpu)?;
    let mut cargo = workspace.cargo(&format!("build --locked --profile {DIST} {PROGRAMS}"));

    let Some(installer) = set_up::installer() else {
        eprintln!(
            "warning: the packages will need the C library of this machine; for glibc 2.28, install one of {}",
            INSTALLERS.join(", ")
        );
        workspace::run(&mut cargo)?;
        return Ok(workspace.target.join(DIST));
    };

    // A folder of its own, because cargo builds everything again when the compiler changes.
    let target = workspace.target.join("glibc-2.28");
    let toolchain = target.join("toolchain");
    let script = workspace.root.join("deploy/release/toolchain.sh");
    workspace::run(workspace.command(script, installer).arg(&toolchain))?;

    cargo
        .env("CARGO_TARGET_DIR", &target)
        .env(
            target_variable(std::env::consts::ARCH, "LINKER"),
            toolchain.join("cc"),
        )
        .env("CC", toolchain.join("cc"))
        .env("CXX", toolchain.join("c++"));
    workspace::run(&mut cargo)?;
    Ok(target.join(DIST))
}

/// Returns the name of the variable for one of cargo's settings of an architecture.
fn target_variable(architecture: &str, setting: &str) -> String {
    format!(
        "CARGO_TARGET_{}_UNKNOWN_LINUX_GNU_{setting}",
        architecture.to_uppercase()
    )
}

/// Replaces this process, so that signals and the exit code are the command's.
fn exec(command: &mut Command) -> Result<ExitCode> {
    Err(command.exec()).with_context(|| format!("cannot run {}", command.get_program().display()))
}
