//! `m2t-worker`, the daemon of a machine: parses the options, runs the daemon and reports how it ended.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use clap::{CommandFactory, Parser};
use m2t_common::{MachineName, error_chain};
use m2t_program::log::{Audience, LogOptions};
use m2t_worker::daemon::{self, DaemonSettings};
use m2t_worker::devices::Devices;
use m2t_worker::endpoint::{AccessArgs, CoordinatorAddress, CoordinatorEndpoint};
use m2t_worker::exit_reason::{EXIT_CODES, ExitReason};
use m2t_worker::supervisor::MachineIdentity;
use rustix::rand::{GetRandomFlags, getrandom};

const EXAMPLES: &str = "\
Examples:
  m2t-worker --coordinator 10.0.0.1:7117 --devices cpu:8
  m2t-worker --coordinator 127.0.0.1:7117 --name second --data /scratch/train

The daemon waits for the coordinator, reconnects after a broken connection and
exits with the run. SIGTERM, Ctrl-C or a closed terminal releases this machine
at the next step boundary; the other machines continue. RUST_LOG=debug logs more
details.";

/// Join a training run and supervise one trainer per device of this machine
#[derive(Parser)]
#[command(
    name = "m2t-worker",
    version,
    long_version = include_str!(concat!(env!("OUT_DIR"), "/version.txt")),
    after_help = EXIT_CODES,
    after_long_help = format!("{EXAMPLES}\n\n{EXIT_CODES}")
)]
struct Cli {
    /// Address of the coordinator, or output folder of its run
    #[arg(long, value_name = "HOST:PORT|RUN")]
    coordinator: CoordinatorAddress,
    /// Devices to train on: CPU shares (cpu:2) or GPUs (gpu:8, gpu:0,2, 0-7, gpu:UUID) [default: all GPUs, or cpu:1 if
    /// there are none]
    #[arg(long, value_name = "cpu:N|LIST")]
    devices: Option<Devices>,
    /// Name of this machine in the run [default: its host name]
    #[arg(long, value_name = "NAME")]
    name: Option<MachineName>,
    /// Data folder on this machine, if it differs from the coordinator's --data
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Path of the trainer program [default: m2t-trainer next to m2t-worker]
    #[arg(long, value_name = "PATH")]
    trainer: Option<PathBuf>,
    #[command(flatten)]
    access: AccessArgs,
    #[command(flatten)]
    log: LogOptions,
}

fn main() -> ExitCode {
    if let Some(code) = m2t_program::describe::answer(Cli::command) {
        return code;
    }
    let options = Cli::parse();
    m2t_program::log::start("m2t-worker", options.log, Audience::Person);
    let ending = run(options).unwrap_or_else(|error| ExitReason::Refused {
        reason: format!("{error:#}"),
    });
    match &ending {
        ExitReason::Finished => tracing::info!("the run finished"),
        ExitReason::Refused { reason } => tracing::error!("refused: {reason}"),
        ExitReason::Lost | ExitReason::RunRefused if daemon::shares_log() => {}
        ExitReason::Lost | ExitReason::RunRefused => {
            tracing::error!("the run failed; see the coordinator's log");
        }
        ExitReason::Stopped => tracing::info!("stopped; the same command continues the run"),
    }
    ExitCode::from(ending.exit_code())
}

fn run(options: Cli) -> anyhow::Result<ExitReason> {
    m2t_system::follow_parent()?;
    let coordinator = CoordinatorEndpoint::new(options.coordinator, &options.access)
        .map_err(|error| anyhow::anyhow!(error_chain(&error)))?;
    let trainer = match options.trainer {
        Some(trainer) => trainer,
        None => m2t_worker::child::sibling_program("m2t-trainer")?,
    };
    let devices = options
        .devices
        .unwrap_or_else(|| m2t_worker::gpus::default_devices(&trainer));
    let present = m2t_worker::gpus::probe_devices(&devices, &trainer)?;
    let identity = MachineIdentity {
        machine: options.name.map_or_else(host_name, Ok)?,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        instance: draw_instance()?,
        instruction_set: m2t_system::instruction_set(),
        devices: present.facts,
        data: options
            .data
            .map(std::path::absolute)
            .transpose()
            .context("cannot turn --data into an absolute path")?,
    };
    m2t_program::log::set_context("machine", identity.machine.to_string());
    tracing::info!(
        "machine {} with {}; coordinator at {}",
        identity.machine,
        m2t_common::counted(identity.devices.len() as u64, "device"),
        coordinator
    );
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start the daemon's event loop")?;
    let ending = runtime.block_on(daemon::run(DaemonSettings {
        coordinator,
        identity,
        gpus: present.gpus,
        trainer,
    }))?;
    // A preflight check on a slow disk may still be running. It must not delay the exit.
    runtime.shutdown_background();
    Ok(ending)
}

fn host_name() -> anyhow::Result<MachineName> {
    let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    Ok(MachineName::try_from(name)?)
}

fn draw_instance() -> anyhow::Result<u64> {
    let mut bytes = [0; 8];
    getrandom(&mut bytes, GetRandomFlags::empty()).context("cannot get random bytes from the kernel")?;
    Ok(u64::from_ne_bytes(bytes))
}
