//! `cargo xtask chaos`: trains under random faults, and proves that they do not change the result.
//!
//! The reference run goes first, without faults and on one machine, because the placement does not affect the
//! result. Then the same recipe runs under faults that are drawn from a seed. Both runs must have equal final
//! states and equal losses in every step, and the audit must pass. The run recovers by itself. This module
//! does only what an operator or a service manager would do, such as restarting a killed daemon.
//!
//! The seed determines the faults and their times. The speed of the machine affects which steps they hit.

mod chaos_run;
mod fleet;
mod load;
mod plan;
mod reference_run;
mod setting;
mod verdict;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use serde::Serialize;

use crate::fleet::machines::Machines;
use crate::interrupt::Interrupt;
use crate::set_up;
use crate::workspace::Workspace;
use load::Load;
use plan::FaultPlan;
use setting::Setting;
use verdict::ChaosVerdict;

/// Mean time between two faults in seconds, unless `--faults` sets their number.
const SECONDS_A_FAULT: u32 = 6;

#[derive(Args, Clone, Debug)]
#[command(after_help = HELP)]
pub(crate) struct ChaosArguments {
    /// Inject faults for M minutes; the run takes about as long [default: 1]
    #[arg(long, value_name = "M", value_parser = clap::value_parser!(u32).range(1..=1440))]
    minutes: Option<u32>,
    /// Inject faults for S seconds
    #[arg(long, value_name = "S", conflicts_with = "minutes", value_parser = clap::value_parser!(u32).range(10..=86400))]
    seconds: Option<u32>,
    /// Seed of the faults, their times and their targets
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Number of steps [default: as many as fill the time, measured in a short run]
    #[arg(long, value_name = "K", value_parser = clap::value_parser!(u64).range(1..))]
    steps: Option<u64>,
    /// Number of faults [default: one per six seconds]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    faults: Option<u32>,
    /// Use fake trainers, to test many machines; a step is one hash and 200 ms of sleep
    #[arg(long)]
    fake: bool,
    /// Number of machines; the last is a spare that comes and goes [default: 4]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(2..=64))]
    machines: Option<u32>,
    /// Devices per machine [default: 2 on the first, 1 on the others]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=16))]
    devices: Option<u32>,
}

const HELP: &str = "\
Trains ResNet-18 with 16 channels, 32 px, float32 and 4 ranks. With --fake, every device has a rank.
Machines are network namespaces, which need root and `ip`. Without them no machine is disconnected, and a
message on standard error says so.

Faults, each of which ends after 0.3 to 5 seconds:
  kill_trainer, kill_daemon, kill_coordinator  SIGKILL, then a restart
  stop_trainer, stop_daemon                    SIGSTOP, then SIGCONT
  cut                                          a machine is disconnected from the network
  drain                                        `m2t drain`, then a restart of the machine's daemon
  pause                                        `m2t pause`, then `m2t resume`
  spare                                        the spare machine joins, then gets SIGTERM
  disk                                         the coordinator's disk is full, read-only, failing or slow
  data                                         the images are away (not with --fake)

Prints one line of JSON:
  faults                 number of faults of each kind
  refused                number of faults that were impossible at their time, such as a refused `m2t drain`
  steps_lost             number of steps in metrics.jsonl that had to be repeated
  digest_equal           whether the final state equals that of a run without faults
  losses_equal           whether the loss of every step does
  audit                  result of `m2t audit`
  coordinator_mib        peak memory of the coordinator
  coordinator_cpu        its processor time, as a share of one core
  namespaces             whether machines were network namespaces
  seed, minutes, fake, machines, world, generations, steps
If a check fails, the exit code is 1, and the folder with logs and outputs is kept.

Examples:
  cargo xtask chaos --minutes 10 --seed 1
  cargo xtask chaos --fake --machines 16 --devices 8 --minutes 5 --faults 50";

pub(crate) fn gate_runs() -> [ChaosArguments; 2] {
    let real = ChaosArguments {
        minutes: None,
        seconds: Some(60),
        seed: 1,
        steps: None,
        faults: None,
        fake: false,
        machines: None,
        devices: None,
    };
    let fake = ChaosArguments {
        seconds: Some(40),
        fake: true,
        machines: Some(16),
        devices: Some(8),
        ..real.clone()
    };
    [real, fake]
}

#[derive(Debug, Serialize)]
struct ChaosReport {
    seed: u64,
    minutes: f64,
    fake: bool,
    machines: usize,
    world: u32,
    namespaces: bool,
    faults: BTreeMap<&'static str, u32>,
    refused: u32,
    #[serde(flatten)]
    verdict: ChaosVerdict,
    #[serde(flatten)]
    load: Load,
}

struct Chaos<'a> {
    workspace: &'a Workspace,
    interrupt: &'a Interrupt,
    setting: Setting,
    /// Folder of the chaos run, removed after a success.
    work: PathBuf,
}

pub(crate) fn build_and_run(
    workspace: &Workspace,
    arguments: &ChaosArguments,
    interrupt: &Interrupt,
) -> Result<()> {
    set_up::run(workspace)?;
    crate::fleet::build(workspace, interrupt)?;
    run(workspace, arguments, interrupt)
}

/// Runs the programs, which must be built already, and prints the report. Fails if a check fails.
pub(crate) fn run(workspace: &Workspace, arguments: &ChaosArguments, interrupt: &Interrupt) -> Result<()> {
    let kind = if arguments.fake { "fake" } else { "real" };
    let chaos = Chaos {
        workspace,
        interrupt,
        setting: Setting::new(arguments),
        work: workspace
            .target
            .join("chaos")
            .join(format!("{kind}-{}", arguments.seed)),
    };
    crate::fleet::empty_folder(&chaos.work)?;
    let kept = || format!("logs and outputs are in {}", chaos.work.display());
    let report = chaos.run(arguments).with_context(kept)?;
    println!(
        "{}",
        serde_json::to_string(&report).context("a report is plain data")?
    );
    ensure!(
        report.verdict.is_good(),
        "{}; {}",
        report.verdict.reason(),
        kept()
    );
    std::fs::remove_dir_all(&chaos.work).with_context(|| format!("cannot remove {}", chaos.work.display()))
}

impl Chaos<'_> {
    fn run(&self, arguments: &ChaosArguments) -> Result<ChaosReport> {
        self.setting.make_data(self.workspace, &self.work)?;
        fleet::make_bad_disk(self)?;
        let time = arguments.time();
        let n_steps = match arguments.steps {
            Some(n_steps) => n_steps,
            None => self.setting.steps_in(time, || reference_run::step_time(self))?,
        };
        eprintln!("training for {n_steps} steps, first without faults");
        let calm = reference_run::run(self, "calm", n_steps)?;
        let machines = make_machines(&self.setting)?;
        let n_faults = arguments
            .faults
            .unwrap_or((time.as_secs() as u32 / SECONDS_A_FAULT).max(1));
        let plan = FaultPlan::draw(
            arguments.seed,
            time,
            n_faults,
            &self.setting.shape(machines.is_some()),
        );
        let has_namespaces = machines.is_some();
        let done = chaos_run::run(self, &plan, n_steps, machines)?;
        Ok(ChaosReport {
            seed: arguments.seed,
            minutes: (done.took.as_secs_f64() / 6.0).round() / 10.0,
            fake: arguments.fake,
            machines: self.setting.machines.len(),
            world: self.setting.world,
            namespaces: has_namespaces,
            faults: done.faults,
            refused: done.refused,
            verdict: verdict::judge(self, &calm, &done.output, done.steps_lost)?,
            load: done.load,
        })
    }

    fn program(&self, name: &str) -> std::process::Command {
        let mut command = std::process::Command::new(self.workspace.program(name));
        command.env("M2T_TOKENS", self.work.join("tokens"));
        command
    }
}

impl ChaosArguments {
    fn time(&self) -> Duration {
        let seconds = self.seconds.or(self.minutes.map(|minutes| minutes * 60));
        Duration::from_secs(seconds.unwrap_or(60).into())
    }
}

/// Creates the network namespaces. If that is impossible, fails in CI, and returns `None` elsewhere.
fn make_machines(setting: &Setting) -> Result<Option<Machines>> {
    match Machines::make(&setting.names()) {
        Ok(machines) => Ok(Some(machines)),
        Err(error) if std::env::var("CI").as_deref() == Ok("true") => {
            Err(error).context("cannot create network namespaces")
        }
        Err(error) => {
            eprintln!("cannot create network namespaces, so no machine will be disconnected: {error:#}");
            Ok(None)
        }
    }
}
