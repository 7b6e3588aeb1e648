//! `m2t-worker`, the daemon of a machine: parses the options, runs the daemon and reports how it ended.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;

use anyhow::Context;
use clap::{CommandFactory, Parser};
use m2t_common::MachineName;
use m2t_common::protocol::machine::RunOutcome;
use m2t_common::recipe::parse_duration;
use m2t_coordinator_client::{AccessArgs, CoordinatorAddress, CoordinatorEndpoint};
use m2t_data::Cache;
use m2t_machine::devices::Devices;
use m2t_machine::gpus::{AvailableDevices, ChosenDevices, DriverNotReady, probe_devices};
use m2t_machine::nccl;
use m2t_machine::network::NetworkArgs;
use m2t_machine::survey::Hardware;
use m2t_machine::task::Task;
use m2t_program::log::{Audience, LogOptions};
use m2t_trainer_client::{TorchSearch, Trainer};
use m2t_worker::daemon::{self, DaemonEnding, DaemonSettings, Tenure};
use m2t_worker::supervisor::{ExitReason, MachineIdentity};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::rand::{GetRandomFlags, getrandom};

/// The coordinator uses the same codes.
const EXIT_CODES: &str = "\
Exit codes:
  0  the run finished
  2  refused: invalid option, recipe or data, another version, or machine name already in use
  3  the run failed, and the coordinator's log gives the reason; or the NVIDIA driver did not get ready
  4  stopped by a person or a signal
  5  with --service: stopped by a signal; the same command joins the run again
  6  with --service: the run collapsed, or took no step for too long; a restart would not help";

const EXAMPLES: &str = "\
Examples:
  m2t-worker --coordinator 10.0.0.1:7117 --devices cpu:8
  m2t-worker --coordinator 127.0.0.1:7117 --name second --data /scratch/train

The worker waits for the coordinator, reconnects after a broken connection and
exits with the run. SIGTERM, Ctrl-C or a closed terminal releases this machine
at the next step boundary; the other machines continue. RUST_LOG=debug logs more
details.";

/// Join a training run and supervise one trainer per device of this machine
#[derive(Parser)]
#[command(
    name = "m2t-worker",
    version,
    long_version = m2t_build_facts::version!("worker/Cargo.toml", "worker/src", "proto", "common"),
    after_help = EXIT_CODES,
    after_long_help = format!("{EXAMPLES}\n\n{EXIT_CODES}")
)]
struct Cli {
    /// Address of the coordinator, or output folder of its run
    #[arg(long, value_name = "HOST:PORT|RUN")]
    coordinator: CoordinatorAddress,
    /// Devices to train on: CPU shares (cpu:2) or GPUs (gpu:8, gpu:0,2, 0-7, gpu:UUID) [default: all GPUs, or cpu:1 if
    /// there are none]
    #[arg(short, long, value_name = "cpu:N|LIST")]
    devices: Option<Devices>,
    /// Name of this machine in the run [default: its host name]
    #[arg(long, value_name = "NAME")]
    name: Option<MachineName>,
    /// Data folder on this machine, if it differs from the coordinator's --data. May be given several times.
    /// It stands for one data set: a later run on another one reads the coordinator's path
    #[arg(long, value_name = "DIR")]
    data: Vec<PathBuf>,
    /// Keep checkpoints below this local folder until the coordinator has them, even if its output folder is visible
    /// here [default: the output folder if it is visible, else a folder in /var/tmp]
    #[arg(long, value_name = "DIR")]
    spool: Option<PathBuf>,
    /// Path of the trainer program [default: m2t-trainer next to m2t-worker]
    #[arg(long, value_name = "PATH")]
    trainer: Option<PathBuf>,
    /// Run under systemd, Kubernetes or Slurm: exit with 5 after a signal, so that 4 means `m2t stop` or `m2t drain`,
    /// and with 6 after a failure that needs a person
    #[arg(long)]
    service: bool,
    /// Serve one run after another: when a run ends or refuses this machine, wait for the next coordinator at the same address,
    /// which needs m2t-coordinator --credentials. Only a signal or `m2t drain` ends the worker
    #[arg(long)]
    stay: bool,
    /// Exit with 2 unless a coordinator has answered within this time after the start, such as 30m [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, conflicts_with = "stay")]
    join_timeout: Option<Duration>,
    #[command(flatten)]
    network: NetworkArgs,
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
    let outcome = run(options).unwrap_or_else(|error| {
        tracing::error!("refused: {error:#}");
        if let Some(task) = Task::of_environment() {
            task.leave_note(&format!("{error:#}"));
        }
        RunOutcome::Refused
    });
    ExitCode::from(outcome.exit_code())
}

fn run(options: Cli) -> anyhow::Result<RunOutcome> {
    m2t_system::follow_parent()?;
    unlock_memory();
    anyhow::ensure!(
        !(options.stay && matches!(options.coordinator, CoordinatorAddress::OfRun(_))),
        "--stay waits for other runs than that of the folder {}; give --coordinator HOST:PORT",
        options.coordinator
    );

    let coordinator = CoordinatorEndpoint::new(options.coordinator, &options.access)?.with_alternatives();
    let trainer = match options.trainer {
        Some(trainer) => trainer,
        None => m2t_machine::child::sibling_program("m2t-trainer")?,
    };
    let torch = match Trainer::at(&trainer).search_torch()? {
        TorchSearch::Missing(reason) => anyhow::bail!(reason),
        TorchSearch::Found(torch) => Some(torch),
        TorchSearch::BuiltIn => None,
    };

    let count_hint = options.devices.as_ref().and_then(Devices::count_hint);
    let (ChosenDevices { devices, warning }, present) = match find_devices(options.devices, &trainer) {
        Err(error) if error.is::<DriverNotReady>() => {
            tracing::error!("{error:#}");
            return Ok(RunOutcome::Failed);
        }
        found => found?,
    };
    if let Some(warning) = &warning {
        tracing::warn!("{warning}");
    }

    options.network.check(&devices)?;
    let chosen_address = options.network.chosen_address(&devices)?;
    if let Some(hint) = count_hint {
        tracing::warn!("--devices {hint}");
    }

    let mut hardware = Hardware::new(devices, &present, &trainer);
    hardware.warning = warning;
    let first_gpu = present.gpus.values().next();
    let network = first_gpu.and_then(|gpu| nccl::network(&trainer, gpu));

    let data = m2t_data::data_paths::join_any(&options.data)
        .map(|data| m2t_data::data_paths::absolute(&data))
        .transpose()?;
    let identity = MachineIdentity {
        machine: options.name.map_or_else(host_name, Ok)?,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        instance: draw_instance()?,
        instruction_set: m2t_system::instruction_set(),
        n_cores: m2t_system::n_cores() as usize,
        // If the trainer does not answer, its start says why.
        libtorch: Trainer::at(&trainer)
            .libtorch_build(Cache::usual().folder())
            .unwrap_or_default(),
        devices: present.facts,
        network,
        chosen_address,
        ports: options.network.ports,
    };

    let machine = &identity.machine;
    let devices = m2t_common::counted(identity.devices.len() as u64, "device");
    m2t_program::log::set_context("machine", machine.to_string());
    tracing::info!("machine {machine} with {devices}; coordinator at {coordinator}");

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start the daemon's event loop")?;
    let ending = runtime.block_on(daemon::run(DaemonSettings {
        coordinator,
        identity,
        gpus: present.gpus,
        trainer,
        torch,
        hardware,
        data,
        spool: options.spool,
        tenure: if options.stay {
            Tenure::RunAfterRun
        } else {
            Tenure::OneRun
        },
        join_timeout: options.join_timeout,
    }))?;
    // A preflight check on a slow disk may still be running. It must not delay the exit.
    runtime.shutdown_background();

    match ending {
        DaemonEnding::Exit(reason) => tell_outcome(reason, options.service),
        DaemonEnding::NextRun => Err(start_anew()),
    }
}

/// Raises the limit of locked memory as far as the machine allows. InfiniBand needs it, NCCL does not raise it, and a job of
/// Slurm inherits the soft limit of the login node.
fn unlock_memory() {
    let maximum = getrlimit(Resource::Memlock).maximum;
    let current = maximum;
    // Any process may raise a soft limit to the hard one.
    let _ = setrlimit(Resource::Memlock, Rlimit { current, maximum });
}

fn find_devices(named: Option<Devices>, trainer: &Path) -> anyhow::Result<(ChosenDevices, AvailableDevices)> {
    let announce = |line: &str| tracing::info!("{line}");
    let chosen = match named {
        Some(devices) => ChosenDevices::named(devices),
        None => ChosenDevices::by_default(trainer, announce)?,
    };
    let present = probe_devices(&chosen.devices, trainer, announce)?;
    Ok((chosen, present))
}

/// Replaces this process, which keeps its id for whoever supervises it. Returns only if that fails.
fn start_anew() -> anyhow::Error {
    let program = match m2t_machine::child::sibling_program("m2t-worker") {
        Ok(program) => program,
        Err(error) => return error,
    };

    let error = Command::new(&program).args(std::env::args_os().skip(1)).exec();
    anyhow::Error::new(error).context(format!("cannot start {} for the next run", program.display()))
}

fn tell_outcome(reason: ExitReason, is_service: bool) -> anyhow::Result<RunOutcome> {
    let outcome = match reason {
        ExitReason::Run(RunOutcome::Drained) => RunOutcome::Stopped,
        ExitReason::Run(outcome) if !is_service => outcome.without_service(),
        ExitReason::Run(outcome) => outcome,
        ExitReason::Refused { reason } => anyhow::bail!(reason),
    };

    match outcome {
        RunOutcome::Finished => tracing::info!("the run finished"),
        RunOutcome::Stopped => tracing::info!("stopped; the same command continues the run"),
        RunOutcome::Interrupted => {
            tracing::info!("stopped by a signal; the same command joins the run again");
        }
        _ if daemon::shares_log() => {}
        _ => tracing::error!("the run failed; see the coordinator's log"),
    }
    Ok(outcome)
}

fn host_name() -> anyhow::Result<MachineName> {
    let name = m2t_system::host_name();
    Ok(MachineName::try_from(name)?)
}

fn draw_instance() -> anyhow::Result<u64> {
    let mut bytes = [0; 8];
    getrandom(&mut bytes, GetRandomFlags::empty()).context("cannot get random bytes from the kernel")?;
    Ok(u64::from_ne_bytes(bytes))
}
