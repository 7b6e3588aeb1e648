//! `m2t train`: starts this machine's daemon, and on machine 0 the coordinator, with the published options.
//!
//! This module derives the options of both programs; `children` runs them. The number of devices does not
//! change the experiment: on `-d cpu:2`, each device hosts half of the recipe's ranks.

mod children;
mod data;
pub mod eval;
mod extension;
mod position;

use std::ffi::OsString;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::Context;
use clap::{Args, Parser};
use m2t_common::recipe::load;
use m2t_common::recipe::presets::USUAL_DATA;
use m2t_common::recipe::presets::{self, DEFAULT_FILE};
use m2t_common::{MachineName, Recipe, UsageError, refuse, usage};
use m2t_data::Index;
use m2t_system::data_paths;
use m2t_worker::daemon::SHARED_LOG;
use m2t_worker::devices::Devices;
use m2t_worker::endpoint::{AccessArgs, CoordinatorAddress, SECURITY};
use m2t_worker::gpus;

use super::launch::{LaunchPlan, Program, RunArgs};
use super::recipe::{read, tell_assumption};
use super::sibling_program;
use extension::RunExtension;
pub(super) use position::MachinePosition;

/// Default port of the coordinator, which `m2t status` also uses.
const USUAL_PORT: u16 = 7117;

const EXAMPLES: &str = "\
Examples:
  m2t train -b 256 -d 0-7 --experiment-name my_run -f 8x_2080ti_100e
  m2t train -d cpu:2 --experiment-name try -f my.toml --data photographs/train

Four machines that share the folder outputs/, as published; the command lines
differ in MACHINE only, which is 0, 1, 2 and 3:
  MACHINE=0 MACHINE_TOTAL=4 m2t train -b 4096 -d 0-7 -f 32x_v100_100e

Ctrl-C stops the run at a step with a checkpoint; the same command continues
there. A second Ctrl-C stops it at once, without a checkpoint. Under nohup, the
run continues when the terminal closes.

Exit codes: 0 the run finished; 2 invalid options or input; 3 the run failed and
cannot continue; 4 the run was stopped by hand.";

#[derive(Parser, Clone, Debug)]
#[command(after_help = EXAMPLES, args_override_self = true)]
pub struct TrainOptions {
    /// Recipe: a published run by name (`m2t recipe` lists them) or by the path of its file, or an experiment
    /// file ending in .toml
    #[arg(
        short = 'f',
        long = "experiment",
        visible_alias = "exp-file",
        alias = "exp_file",
        default_value = DEFAULT_FILE,
        value_name = "PRESET|FILE.toml"
    )]
    experiment: String,
    #[command(flatten)]
    shared: SharedTrainOptions,
}

/// Options that `m2t train` and `m2t eval` share.
#[derive(Args, Clone, Debug)]
pub struct SharedTrainOptions {
    /// Images per step over all machines [default: the recipe's]
    #[arg(short, long = "batch-size", alias = "batch_size", value_name = "N")]
    batch: Option<u64>,
    /// Devices to train on: cpu:N splits the CPU into N devices; gpu:8, gpu:0,2, 0-7 and gpu:UUID name GPUs
    /// [default: all GPUs, or cpu:1 if there are none]
    #[arg(short, long, value_name = "cpu:N|LIST")]
    devices: Option<Devices>,
    /// Write the output to outputs/NAME [default: the name of the recipe]
    #[arg(long, visible_alias = "expn", alias = "experiment_name", value_name = "NAME")]
    experiment_name: Option<String>,
    /// Training images, in a folder, a pack or archives. May be given several times
    #[arg(long, value_name = "DIR", default_value = USUAL_DATA)]
    data: Vec<PathBuf>,
    #[command(flatten)]
    run: RunArgs,
    /// Length of the run in epochs [default: the recipe's]
    #[arg(long, value_name = "N")]
    epochs: Option<u64>,
    /// Peak learning rate for a batch of 256, scaled with the batch: the key lr256 [default: the recipe's]
    #[arg(long, alias = "learning-rate", value_name = "RATE")]
    lr: Option<f64>,
    /// Seed of initialisation, sample order and augmentation [default: the recipe's]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Train a finished run longer, from its last state on, with more --epochs
    #[arg(long)]
    extend: bool,
    /// Address on which machine 0 listens [default: 127.0.0.1:7117, with several machines 0.0.0.0:7117; a free
    /// port if that one is taken]
    #[arg(long, value_name = "HOST:PORT", value_parser = m2t_system::listen_address)]
    listen: Option<SocketAddr>,
    #[command(flatten)]
    access: AccessArgs,
    /// Address of machine 0, for other machines that do not share its output folder
    #[arg(long, value_name = "HOST:PORT")]
    coordinator: Option<CoordinatorAddress>,
    /// Name of this machine in the run [default: its host name]
    #[arg(long)]
    name: Option<MachineName>,
}

#[derive(Debug)]
enum MachineRole {
    /// Machine 0: coordinator and daemon.
    Lead {
        plan: LaunchPlan,
        /// Credentials for watching the run.
        access: AccessArgs,
        recipe: Box<Recipe>,
    },
    /// Any other machine: a daemon only.
    Follow {
        daemon: Program,
        /// What machine 0 does first, if the output folder is shared.
        extension: Option<RunExtension>,
    },
}

/// Rewrites the published option `-expn` as `--expn`, which clap can parse.
pub fn published_spelling(argument: OsString) -> OsString {
    match argument.to_str() {
        Some("-expn") => "--expn".into(),
        Some(text) if text.starts_with("-expn=") => format!("-{text}").into(),
        _ => argument,
    }
}

pub fn train(options: &TrainOptions) -> anyhow::Result<ExitCode> {
    let trainer = sibling_program("m2t-trainer")?;
    let mut options = options.clone();
    let position = MachinePosition::of_environment()?;
    if options.shared.devices.is_none() {
        options.shared.devices = Some(gpus::default_devices(&trainer));
        // Only devices that the user names are a reason to refuse a published file.
        let n_devices = position.n_devices(options.devices());
        options.settle_experiment(options.shared.run.world.unwrap_or(n_devices))?;
    } else if let Some(world) = options.shared.run.world {
        options.settle_experiment(world)?;
    }
    match options.role(position)? {
        MachineRole::Lead { plan, access, recipe } => {
            data::check(&options.shared.data(), &recipe, &options.output(&recipe.name)?)?;
            // The daemon checks the devices too, but only after the coordinator has started.
            gpus::probe_devices(options.devices(), &trainer).map_err(|error| usage!("{error}"))?;
            children::lead(&plan, &access)
        }
        MachineRole::Follow { daemon, extension } => {
            let program = sibling_program("m2t-worker")?;
            if let Some(extension) = extension {
                extension.await_start();
            }
            // `exec` returns only if it fails.
            let error = Command::new(&program).args(daemon.arguments).exec();
            Err(error).with_context(|| format!("cannot run {}", program.display()))
        }
    }
}

impl SharedTrainOptions {
    fn data(&self) -> PathBuf {
        data_paths::join(&self.data)
    }
}

impl TrainOptions {
    fn role(&self, position: MachinePosition) -> Result<MachineRole, UsageError> {
        if position.machine > 0 {
            return self.follow(position);
        }
        if let Some(coordinator) = &self.shared.coordinator {
            refuse!(
                "--coordinator {coordinator} is not allowed on machine 0, which runs the coordinator itself; to join another machine, set MACHINE and MACHINE_TOTAL, otherwise leave --coordinator out"
            );
        }
        if !Index::exists(&self.shared.data()) {
            refuse!(
                "the data folder {} does not exist; put the training images there, or name another folder with --data",
                self.shared.data().display()
            );
        }
        let experiment = self.experiment(position)?;
        let recipe = self.recipe(&experiment)?;
        let (output, listen) = (self.output(&recipe.name)?, self.listen_on(position));
        let mut run = RunArgs {
            set: self.sets(),
            ..self.shared.run
        };
        let n_devices = position.n_devices(self.devices());
        run.start_devices
            .get_or_insert(n_devices.min(recipe.training.world));
        let insecure = self.shared.access.insecure;
        let access = |file| AccessArgs {
            insecure,
            token_file: (!insecure).then(|| output.join(SECURITY).join(file)),
            ..AccessArgs::default()
        };

        let mut coordinator = Program::new("m2t-coordinator");
        // A restarted coordinator might listen on another port.
        coordinator.n_restarts = 0;
        coordinator.option("--experiment", [experiment]);
        coordinator.path("--data", self.shared.data());
        coordinator.path("--output", &output);
        coordinator.option("--listen", listen);
        coordinator.flag("--loopback", listen.is_none());
        run.pass_to(&mut coordinator);
        coordinator.flag("--extend", self.shared.extend);
        coordinator.flag("--insecure", insecure);
        let mut daemon = self.daemon(position);
        daemon.arguments.extend(access("worker.token").to_args());
        daemon.environment.push((SHARED_LOG.to_owned(), "1".to_owned()));

        let mut plan = LaunchPlan::default();
        plan.programs.extend([coordinator, daemon]);
        plan.has_other_daemons = position.of > 1;
        if listen.is_some_and(|listen| listen.ip().is_unspecified()) {
            // Trainers on other machines reach this one at the address from which its daemon connects.
            let route = m2t_system::address_of_route().unwrap_or(Ipv4Addr::LOCALHOST.into());
            plan.address = Some(route.to_string());
        }
        Ok(MachineRole::Lead {
            plan,
            access: access("operator.token"),
            recipe: Box::new(recipe),
        })
    }

    /// Joins machine 0, whose address and token are in the output folder unless they are given.
    fn follow(&self, position: MachinePosition) -> Result<MachineRole, UsageError> {
        let mut daemon = self.daemon(position);
        let mut access = self.shared.access.clone();
        let mut extension = None;
        daemon.option("--coordinator", &self.shared.coordinator);
        if self.shared.coordinator.is_none() {
            let recipe = || self.recipe(&self.experiment(position)?);
            let output = match &self.shared.experiment_name {
                Some(name) => output(name)?,
                None => output(&recipe()?.name)?,
            };
            daemon.path("--coordinator", &output);
            if access == AccessArgs::default() {
                access.token_file = Some(output.join(SECURITY).join("worker.token"));
            }
            if self.shared.extend {
                let recipe = Box::new(recipe()?);
                extension = Some(RunExtension { output, recipe });
            }
        }
        daemon.arguments.extend(access.to_args());
        if self.shared.data() != Path::new(USUAL_DATA) || Index::exists(&self.shared.data()) {
            daemon.path("--data", self.shared.data());
        }
        Ok(MachineRole::Follow { daemon, extension })
    }

    /// Returns the recipe's name or file. The number of devices decides between two presets of one published
    /// file.
    fn experiment(&self, position: MachinePosition) -> Result<String, UsageError> {
        let n_devices = position.n_devices(self.devices());
        let n_ranks = self.shared.run.world.unwrap_or(n_devices);
        presets::choose(&self.experiment, Some(n_ranks)).map_err(|error| usage!("{error}"))
    }

    /// Replaces a published file by its run of `n_ranks` ranks or, if it has none, by its largest run.
    fn settle_experiment(&mut self, n_ranks: u32) -> Result<(), UsageError> {
        let deciding = presets::if_published(&self.experiment, Some(n_ranks));
        tell_assumption(&self.experiment, deciding);
        self.experiment = presets::choose(&self.experiment, deciding).map_err(UsageError::of)?;
        Ok(())
    }

    /// Returns the recipe as the coordinator resolves it, with the rules of a run that has begun.
    fn recipe(&self, experiment: &str) -> Result<Recipe, UsageError> {
        let resolved = load(experiment, &self.sets(), self.shared.run.world, read);
        let resolved = resolved.map_err(|error| usage!("{error}"))?;
        let output = self.output(&resolved.recipe.name).ok();
        Ok(resolved.continuing(output.and_then(|output| m2t_run_files::image_rules(&output))))
    }

    fn devices(&self) -> &Devices {
        self.shared.devices.as_ref().unwrap_or(&Devices::Cpu(1))
    }

    fn output(&self, recipe: &str) -> Result<PathBuf, UsageError> {
        output(self.shared.experiment_name.as_deref().unwrap_or(recipe))
    }

    /// Returns the recipe keys that are set on the command line.
    fn sets(&self) -> Vec<String> {
        let shared = &self.shared;
        let mut sets = shared.run.set.clone();
        sets.extend(shared.batch.map(|batch| format!("batch={batch}")));
        sets.extend(shared.epochs.map(|epochs| format!("epochs={epochs}")));
        // As TOML writes numbers: 1.0 and 1e-7.
        sets.extend(shared.lr.map(|lr| format!("lr256={lr:?}")));
        sets.extend(shared.seed.map(|seed| format!("seed={seed}")));
        sets
    }

    /// Returns the daemon, without the coordinator's address.
    fn daemon(&self, position: MachinePosition) -> Program {
        let mut daemon = Program::new("m2t-worker");
        daemon.option("--devices", [self.devices()]);
        daemon.option("--name", &self.shared.name);
        if self.shared.name.is_none() && position.of > 1 {
            // Cloned machines share a host name, so the machine's number is appended.
            let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
            daemon.option("--name", [format!("{host}-{}", position.machine)]);
        }
        daemon
    }

    /// Returns `None` on a single machine, where the coordinator chooses a port of loopback and prints it.
    /// Other machines read the address in the output folder, so a taken port is no obstacle.
    fn listen_on(&self, position: MachinePosition) -> Option<SocketAddr> {
        let open = || {
            let ip = Ipv4Addr::UNSPECIFIED;
            let port = TcpListener::bind((ip, USUAL_PORT)).map_or(0, |_| USUAL_PORT);
            SocketAddr::from((ip, port))
        };
        self.shared.listen.or_else(|| (position.of > 1).then(open))
    }
}

fn output(name: &str) -> Result<PathBuf, UsageError> {
    let is_plain = |c: char| c.is_alphanumeric() || matches!(c, '.' | '_' | '-' | '+' | ' ');
    if name.is_empty() || name.starts_with('.') || !name.chars().all(is_plain) {
        refuse!(
            "--experiment-name {name:?} must be the name of a folder in outputs/; use letters, digits, dots, hyphens and underscores"
        );
    }
    Ok(Path::new("outputs").join(name))
}

#[cfg(test)]
mod tests;
