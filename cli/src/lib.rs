//! The commands of the operator's tool `m2t`. Those that need libtorch run `m2t-trainer SUBCOMMAND`.

pub mod audit;
mod client;
pub mod commands;
pub mod data;
pub mod demo;
pub mod describe;
pub mod doctor;
pub mod export;
pub mod help;
pub mod launch;
pub mod metrics;
pub mod progress;
pub mod read;
pub mod recipe;
pub mod report;
mod rows;
pub mod set_up;
pub mod status;
pub mod table;
pub mod train;
pub mod watch;

use std::ffi::OsString;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::Context;
use clap::{Args, ValueEnum};
use m2t_common::{UsageError, refuse};
use m2t_coordinator_client::{AccessArgs, CoordinatorAddress, CoordinatorEndpoint};
use m2t_machine::child::sibling_program;
use m2t_program::log::{self, Audience, LogOptions};
use m2t_run_files::checkpoints;
use tokio::time::Instant;

/// What to do about a missing program. `cargo install` of one package leaves out the others.
const INSTALL_ALL: &str = "the four programs belong in one folder: install them with `pip install git+URL`, or with \
    `LIBTORCH_USE_PYTORCH=1 cargo install --locked --git URL m2t m2t-coordinator m2t-worker m2t-trainer`, or in a clone \
    with cargo build --release -p m2t-trainer -p m2t-coordinator -p m2t-worker";

#[derive(Args, Clone, Debug)]
pub struct CoordinatorArgs {
    /// Output folder of the run: the same as --coordinator RUN
    #[arg(conflicts_with = "coordinator")]
    run: Option<PathBuf>,
    /// Address of the coordinator, or output folder of its run
    #[arg(long, default_value = "127.0.0.1:7117", value_name = "HOST:PORT|RUN")]
    coordinator: CoordinatorAddress,
    #[command(flatten)]
    access: AccessArgs,
}

impl CoordinatorArgs {
    pub fn endpoint(&self) -> Result<CoordinatorEndpoint, UsageError> {
        let address = match &self.run {
            None => self.coordinator.clone(),
            Some(run) if run.is_dir() => CoordinatorAddress::OfRun(run.clone()),
            Some(run) => refuse!(
                "{} is not a folder; give the output folder of a run, or --coordinator HOST:PORT",
                run.display()
            ),
        };
        CoordinatorEndpoint::new(address, &self.access).map_err(UsageError::of)
    }
}

/// Returns the checkpoint that `run` stands for, and warns about those that are passed over.
fn find_checkpoint(run: &Path) -> PathBuf {
    start_log();
    checkpoints::find(run)
}

/// Warnings about checkpoints go to the log, which this program does not otherwise start.
fn start_log() {
    log::start("m2t", LogOptions::default(), Audience::Daemon);
}

/// Blames the user's input for an `error`, unless that may pass, as with a file server that is away.
fn refusal(error: impl std::error::Error + Send + Sync + 'static) -> anyhow::Error {
    if m2t_system::may_pass(&error) {
        anyhow::Error::new(error)
    } else {
        UsageError::of(error).into()
    }
}

/// `m2t checkpoint path`.
pub fn print_checkpoint(run: &Path, out: &mut impl Write) -> anyhow::Result<ExitCode> {
    let found = find_checkpoint(run);
    if !checkpoints::is_checkpoint(&found) {
        refuse!(
            "{} has no checkpoint; give the output folder of a run",
            run.display()
        );
    }

    writeln!(out, "{}", found.display())?;
    Ok(ExitCode::SUCCESS)
}

pub fn event_loop() -> anyhow::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start the event loop")
}

/// Waits until `time`, or forever if it is `None`.
async fn until(time: Option<Instant>) {
    match time {
        Some(time) => tokio::time::sleep_until(time).await,
        None => std::future::pending().await,
    }
}

pub fn run_trainer(arguments: &[OsString]) -> anyhow::Result<ExitCode> {
    let trainer = sibling_program("m2t-trainer")?;
    // Its help then names the command as it was typed.
    let status = Command::new(&trainer).arg0("m2t").args(arguments).status();
    let status = status.with_context(|| format!("cannot run {}; {INSTALL_ALL}", trainer.display()))?;

    // There is no code if a signal killed the trainer, which is a failure.
    let code = status.code().and_then(|code| u8::try_from(code).ok());
    Ok(code.map_or(ExitCode::FAILURE, ExitCode::from))
}

/// Like [`run_trainer`], in this process, so that the caller has only one to end.
pub fn become_trainer(arguments: &[OsString]) -> anyhow::Result<ExitCode> {
    let trainer = sibling_program("m2t-trainer")?;
    let error = Command::new(&trainer).arg0("m2t").args(arguments).exec();
    Err(error).with_context(|| format!("cannot run {}; {INSTALL_ALL}", trainer.display()))
}

/// Returns the value of an option as it is typed.
fn value_name(value: &impl ValueEnum) -> String {
    let value = value.to_possible_value().expect("no variant is skipped");
    value.get_name().to_owned()
}
