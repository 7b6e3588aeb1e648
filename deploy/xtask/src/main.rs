//! `cargo xtask`: the development commands of this workspace, for people and for CI.
//!
//! Each command first does the set-up it needs, so a fresh clone needs no other preparation.
//!
//! Exit codes: 0 success, 1 failure, 2 invalid command line, 4 stopped by hand.
#![expect(
    clippy::print_stdout,
    reason = "a command-line tool's words go to its standard output"
)]

mod workspace;

mod set_up;

mod gate;

mod demo;

mod bench;

mod chaos;

mod fleet;

mod interrupt;
mod reference;
mod release;
mod show;

#[cfg(test)]
mod shipped_config;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};

use crate::interrupt::{Interrupt, StoppedByHand};
use crate::workspace::Workspace;

/// Development commands of m2t
#[derive(Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask", arg_required_else_help = true)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Install libtorch into .libtorch/; the other commands do this by themselves
    SetUp(SetUpArguments),
    /// Run the gate: formatting, clippy, tests, documentation, dependencies
    Test(TestArguments),
    /// Build the programs and run `m2t demo`
    Demo,
    /// Measure the real programs, and print one line of JSON per result
    Bench(bench::BenchArguments),
    /// Generate the reference pages in deploy/reference/ from the code
    Reference,
    /// Train under random faults, and compare the result with that of a run without faults
    Chaos(chaos::ChaosArguments),
    /// Write the packages of a release to target/release-files/
    Release(ReleaseArguments),
}

#[derive(Args)]
struct SetUpArguments {
    /// Install libtorch for GPUs: 3.9 GB instead of 1.2
    #[arg(long)]
    cuda: bool,
}

#[derive(Args)]
struct TestArguments {
    /// Run only formatting, clippy and the tests of the pure crates
    #[arg(long)]
    quick: bool,
    /// Run only the tests of parity, transactions, evaluation and training, on stand-in GPUs
    #[arg(long, conflicts_with = "quick")]
    gpu: bool,
    /// Also check dependencies for known vulnerabilities; downloads their database
    #[arg(long)]
    advisories: bool,
}

#[derive(Args)]
struct ReleaseArguments {
    /// Pack the programs in DIR instead of building them
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    match run(&arguments.command) {
        Ok(code) => code,
        Err(error) if error.is::<StoppedByHand>() => {
            eprintln!("{error}");
            ExitCode::from(4)
        }
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(command: &Command) -> anyhow::Result<ExitCode> {
    let workspace = Workspace::find()?;
    match command {
        Command::SetUp(arguments) => {
            if arguments.cuda {
                set_up::with_cuda(&workspace)?;
            } else {
                set_up::run(&workspace)?;
            }
            println!("set-up: done");
            Ok(ExitCode::SUCCESS)
        }
        Command::Test(arguments) => gate::run(&workspace, arguments),
        Command::Demo => {
            let interrupt = Interrupt::listen()?;
            demo::run(&workspace, &interrupt)?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Bench(arguments) => {
            let interrupt = Interrupt::listen()?;
            bench::run(&workspace, arguments, &interrupt)?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Reference => {
            set_up::run(&workspace)?;
            reference::run(&workspace)?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Chaos(arguments) => {
            let interrupt = Interrupt::listen()?;
            chaos::build_and_run(&workspace, arguments, &interrupt)?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Release(arguments) => {
            let interrupt = Interrupt::listen()?;
            release::run(&workspace, arguments, &interrupt)?;
            Ok(ExitCode::SUCCESS)
        }
    }
}
