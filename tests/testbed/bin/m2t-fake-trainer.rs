//! The fake trainer's program. It accepts the command line of `m2t-trainer run` but trains nothing.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use m2t_common::GpuName;

#[derive(Parser)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    Run {
        #[arg(long)]
        link: PathBuf,
        /// Version of the daemon; ignored
        #[arg(long)]
        daemon_version: Option<String>,
        /// GPU of the device; only printed
        #[arg(long)]
        gpu: Option<GpuName>,
    },
    /// Print the GPUs that the control folder gives this machine, as `m2t-trainer gpus` does
    Gpus {
        names: Vec<GpuName>,
        #[arg(long)]
        if_any: bool,
    },
}

#[expect(clippy::print_stdout, reason = "printing the GPUs is what the command is for")]
fn main() -> ExitCode {
    let done = match Cli::parse().command {
        Command::Run { link, gpu, .. } => {
            if let Some(gpu) = gpu {
                eprintln!("this would be GPU {gpu}");
            }
            testbed::fake::run(&link)
        }
        Command::Gpus { if_any: true, .. } => testbed::fake::gpus_if_any().map(|line| println!("{line}")),
        Command::Gpus { names, .. } => testbed::fake::gpus(&names).map(|line| println!("{line}")),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        }
    }
}
