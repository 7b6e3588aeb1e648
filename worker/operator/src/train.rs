//! `m2t train`: starts this machine's daemon, and on machine 0 the coordinator, with the published options.
//!
//! This module derives the options of both programs; `children` runs them. The number of devices does not
//! change the experiment: on `-d cpu:2`, each device hosts half of the recipe's ranks.

mod automatic;
mod children;
mod data;
pub mod eval;
mod extension;
mod options;
mod position;

use std::ffi::OsString;
use std::net::Ipv4Addr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::Context;
use m2t_common::recipe::presets::{self, USUAL_DATA};
use m2t_common::recipe::pretrained::left_open;
use m2t_common::recipe::{ResolvedRecipe, load};
use m2t_common::{Recipe, UsageError, refuse, usage};
use m2t_data::Index;
use m2t_run_files::InitRecord;
use m2t_system::data_paths;
use m2t_worker::daemon::SHARED_LOG;
use m2t_worker::devices::Devices;
use m2t_worker::endpoint::{AccessArgs, SECURITY};
use m2t_worker::gpus;

use super::launch::{LaunchPlan, Program, RunArgs};
use super::recipe::{read, tell_assumption};
use super::sibling_program;
use extension::RunExtension;
pub use options::{SharedTrainOptions, TrainOptions};
pub(super) use position::MachinePosition;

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

/// Trains, and writes to `out` how good the encoder has become.
pub fn train(mut options: TrainOptions, out: &mut impl std::io::Write) -> anyhow::Result<ExitCode> {
    // The Python module names itself, so that its run does not outlive it.
    m2t_system::follow_parent()?;
    if !options.images.is_empty() {
        options.shared.data = std::mem::take(&mut options.images);
    }
    let code = run_programs(&mut options)?;
    if code != ExitCode::SUCCESS {
        return Ok(code);
    }
    let recipe = options.recipe(&options.experiment(MachinePosition::of_environment()?)?)?;
    if recipe.training.linear.is_none() {
        let output = options.output(&recipe.name)?;
        let shown = output.to_string_lossy();
        let ending = m2t_run_files::quality::ending(&output, &shlex::try_quote(&shown)?);
        let ending = ending.with_context(|| format!("cannot read the run in {shown}"))?;
        if options.live.json {
            m2t_program::log::write_stderr(&ending);
        } else {
            writeln!(out, "\n{ending}")?;
        }
    }
    Ok(code)
}

/// Runs the programs of this machine to their end. Leaves in `options` what it has settled.
pub(crate) fn run_programs(options: &mut TrainOptions) -> anyhow::Result<ExitCode> {
    let trainer = sibling_program("m2t-trainer")?;
    let position = MachinePosition::of_environment()?;
    require_programs(position)?;
    if options.experiment == m2t_common::recipe::automatic::NAME {
        automatic::settle(options, position, &trainer)?;
    } else if options.shared.devices.is_none() {
        options.shared.devices = Some(gpus::default_devices(&trainer));
        // Only devices that the user names are a reason to refuse a published file.
        let n_devices = position.n_devices(options.devices());
        options.settle_experiment(options.shared.run.world.unwrap_or(n_devices))?;
    } else if let Some(world) = options.shared.run.world {
        options.settle_experiment(world)?;
    }
    match options.role(position)? {
        MachineRole::Lead { plan, access, recipe } => {
            let output = options.output(&recipe.name)?;
            let resolved = options.resolved(&options.experiment(position)?)?;
            let fitting = data::check(&options.shared.data(), &resolved, &output)?;
            if !fitting.is_empty() {
                for choice in fitting {
                    m2t_program::log::write_stderr(&format!("m2t: {choice}"));
                    options.shared.run.set.push(choice.as_set());
                }
                // These keys are now set, so the next check changes no more of them.
                return run_programs(options);
            }
            if let Some(init) = options
                .init
                .as_ref()
                .filter(|_| m2t_run_files::begun_recipe(&output).is_none())
            {
                // The coordinator finds them in the cache. It has no terminal for the progress of a download.
                m2t_system::describe_weights(init)?;
            }
            // The daemon checks the devices too, but only after the coordinator has started.
            gpus::probe_devices(options.devices(), &trainer).map_err(|error| usage!("{error}"))?;
            children::lead(&plan, &access, &options.live, &output)
        }
        MachineRole::Follow { daemon, extension } => {
            let program = sibling_program("m2t-worker")?;
            if let Some(extension) = extension {
                extension.await_start();
            }
            if let Some(output) = options.output.as_ref().filter(|_| options.live.json) {
                children::print_output_folder(output);
            }
            // `exec` returns only if it fails.
            let error = Command::new(&program).args(daemon.arguments).exec();
            Err(error).with_context(|| format!("cannot run {}", program.display()))
        }
    }
}

/// Only machine 0 needs the coordinator.
fn require_programs(position: MachinePosition) -> anyhow::Result<()> {
    let coordinator = (position.machine == 0).then_some("m2t-coordinator");
    for name in ["m2t-trainer", "m2t-worker"].into_iter().chain(coordinator) {
        let program = sibling_program(name)?;
        if !program.is_file() {
            return Err(usage!("there is no {}; {}", program.display(), crate::INSTALL_ALL).into());
        }
    }
    Ok(())
}

impl SharedTrainOptions {
    fn data(&self) -> PathBuf {
        data_paths::join(&self.data)
    }

    fn require_data(&self) -> Result<(), UsageError> {
        data_paths::refuse_malformed(&self.data())?;
        if !Index::exists(&self.data()) {
            refuse!(
                "the data folder {} does not exist; put the training images there, or name another folder with --data",
                self.data().display()
            );
        }
        Ok(())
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
        if let Some(Some(logs)) = &self.live.tensorboard
            && self.shared.data() == Path::new(USUAL_DATA)
            && !Index::exists(&self.shared.data())
        {
            let logs = logs.display();
            refuse!(
                "--tensorboard took {logs} for the folder of its logs, so no data is named; put DATA before --tensorboard"
            );
        }
        self.shared.require_data()?;
        let experiment = self.experiment(position)?;
        let recipe = self.recipe(&experiment)?;
        let output = self.output(&recipe.name)?;
        let listen = self.shared.listen;
        let is_open = listen.map_or(position.of > 1, |listen| listen.ip().is_unspecified());
        let mut run = RunArgs {
            set: self.sets(),
            ..self.shared.run.clone()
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
        coordinator.option("--init", &self.init);
        coordinator.option("--listen", listen);
        // The coordinator chooses its port itself, because one that is free now may be taken when it starts. Other
        // machines read the address in the output folder.
        coordinator.flag("--loopback", listen.is_none() && !is_open);
        coordinator.flag("--all-interfaces", listen.is_none() && is_open);
        run.pass_to(&mut coordinator);
        coordinator.flag("--extend", self.shared.extend);
        coordinator.flag("--insecure", insecure);
        coordinator
            .environment
            .push((m2t_system::BRIEF_ENV_VAR.to_owned(), "1".to_owned()));
        let mut daemon = self.daemon(position);
        daemon.arguments.extend(access("worker.token").to_args());
        daemon.environment.push((SHARED_LOG.to_owned(), "1".to_owned()));

        let mut plan = LaunchPlan::default();
        plan.programs.extend([coordinator, daemon]);
        plan.has_other_daemons = position.of > 1;
        if is_open {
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
            let is_named = self.output.is_some() || self.shared.experiment_name.is_some();
            let output = self.output(&if is_named { String::new() } else { recipe()?.name })?;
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
        self.resolved(experiment).map(|resolved| resolved.recipe)
    }

    /// Like [`Self::recipe`], with the origin of each value.
    fn resolved(&self, experiment: &str) -> Result<ResolvedRecipe, UsageError> {
        let load = |sets: &[String]| {
            load(experiment, sets, self.shared.run.world, read).map_err(|error| usage!("{error}"))
        };
        let mut resolved = load(&self.sets())?;
        let Ok(output) = self.output(&resolved.recipe.name) else {
            return Ok(resolved);
        };
        if let Some(init) = InitRecord::of(&output)? {
            resolved = load(&[left_open(&init.sets, &resolved), self.sets()].concat())?;
        }
        let recipe = resolved
            .clone()
            .continuing(m2t_run_files::begun_recipe(&output).as_ref());
        Ok(ResolvedRecipe { recipe, ..resolved })
    }

    fn devices(&self) -> &Devices {
        self.shared.devices.as_ref().unwrap_or(&Devices::Cpu(1))
    }

    fn output(&self, recipe: &str) -> Result<PathBuf, UsageError> {
        match &self.output {
            Some(folder) => Ok(folder.clone()),
            None => output(self.shared.experiment_name.as_deref().unwrap_or(recipe)),
        }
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
