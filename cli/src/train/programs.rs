//! The command lines of this machine's coordinator and daemon. Runs nothing.

use std::io::IsTerminal;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use m2t_common::UsageError;
use m2t_common::recipe::presets::USUAL_DATA;
use m2t_coordinator_client::{AccessArgs, SECURITY};
use m2t_data::{Index, SharedListings};
use m2t_decision::{RunRequest, RunSetup, StoredRun};
use m2t_machine::child::SHARED_LOG;
use m2t_machine::devices::Devices;
use m2t_program::log::{self, BRIEF, LogFormat, TERMINAL_ENV_VAR};
use m2t_run_files::begun_recipe;

use super::extension::{RunExtension, n_extensions};
use super::invocation::Invocation;
use super::screen::Detail;
use crate::launch::{LaunchPlan, Program};

/// Machine 0: coordinator and daemon.
#[derive(Debug)]
pub(super) struct Leader {
    pub(super) plan: LaunchPlan,
    /// Credentials for watching the run.
    pub(super) access: AccessArgs,
    pub(super) detail: Detail,
}

/// Any other machine: a daemon only.
#[derive(Debug)]
pub(super) struct Follower {
    pub(super) daemon: Program,
    /// What machine 0 does first, if the output folder is shared.
    pub(super) extension: Option<RunExtension>,
}

impl Leader {
    pub(super) fn new(invocation: &Invocation<'_>, setup: &RunSetup, devices: &Devices) -> Self {
        let options = invocation.options;
        let position = invocation.position;
        let listen = options.shared.listen;
        let has_others = position.of > 1 || options.shared.credentials.is_some();
        let is_open = listen.map_or(has_others, |listen| listen.ip().is_unspecified());
        let mut run = RunRequest {
            experiment: Some(invocation.experiment()),
            output: Some(invocation.output.clone()),
            experiment_name: None,
            ..invocation.request.clone()
        };
        // The other machines may have fewer devices than this one, or may never come.
        let waits_for_all = position.of > 1 && run.start_devices.is_none();
        let n_devices = position.n_devices(devices);
        if !waits_for_all {
            run.start_devices
                .get_or_insert(n_devices.min(setup.recipe.training.world));
        }
        let is_alone = position.of == 1 && run.start_devices <= Some(n_devices);

        let insecure = options.shared.access.insecure;
        let access = |file| AccessArgs {
            insecure,
            token_file: (!insecure).then(|| tokens(invocation).join(file)),
            ..AccessArgs::default()
        };

        let mut coordinator = Program::new("m2t-coordinator");
        // A restarted coordinator might listen on another port.
        coordinator.n_restarts = 0;
        coordinator.request(&run);
        if let Some(folder) = &options.shared.credentials {
            coordinator.path("--credentials", folder);
        }
        coordinator.option("--listen", listen);
        // The coordinator chooses its port itself, because one that is free now may be taken when it starts. Other
        // machines read the address in the output folder.
        coordinator.flag("--loopback", listen.is_none() && !is_open);
        coordinator.flag("--all-interfaces", listen.is_none() && is_open);
        coordinator.option("--machines", (waits_for_all || is_alone).then_some(position.of));
        coordinator
            .environment
            .extend(run.deadline.budget().map(m2t_program::time::TimeBudget::variable));
        coordinator.flag("--insecure", insecure);
        coordinator.environment.push(setup.variable());

        let mut daemon = daemon(invocation, devices);
        daemon.arguments.extend(access("worker.token").to_args());
        daemon.environment.push((SHARED_LOG.to_owned(), "1".to_owned()));
        daemon.environment.push(SharedListings::variable());

        let mut plan = LaunchPlan::default();
        let detail = Detail::of(options);
        adapt_to_terminal(&mut coordinator, &mut daemon, detail);
        plan.programs.extend([coordinator, daemon]);
        plan.has_other_daemons = position.of > 1;
        if is_open {
            // Trainers on other machines reach this one at the address from which its daemon connects.
            let route = m2t_system::address_of_route().unwrap_or(Ipv4Addr::LOCALHOST.into());
            plan.address = Some(route.to_string());
        }

        Self {
            plan,
            access: access("operator.token"),
            detail,
        }
    }
}

impl Follower {
    /// Joins machine 0, whose address and token are in the output folder unless they are given.
    pub(super) fn new(invocation: &Invocation<'_>) -> Result<Self, UsageError> {
        let options = invocation.options;
        let output = &invocation.output;
        let mut daemon = daemon(invocation, &invocation.devices(begun_recipe(output).as_ref()));
        let mut access = options.shared.access.clone();
        let mut extension = None;

        daemon.option("--coordinator", &options.shared.coordinator);
        if options.shared.coordinator.is_none() {
            // The folder may not exist yet, and is then known from an address by its slash.
            let has_slash = output.components().count() > 1;
            daemon.path(
                "--coordinator",
                Path::new(if has_slash { "" } else { "." }).join(output),
            );
            if access == AccessArgs::default() {
                access.token_file = Some(tokens(invocation).join("worker.token"));
            }

            let request = &invocation.request;
            if request.extend {
                extension = Some(RunExtension {
                    recipe: Box::new(invocation.undecided(&StoredRun::read(output)?)?.provisional),
                    output: output.clone(),
                    n_earlier: request.deadline.budget().map(|_| n_extensions(output)),
                });
            } else if request.named_output()?.is_none() {
                // A mistyped recipe would name a folder in which no run ever appears.
                invocation.undecided(&StoredRun::default())?;
            }
        }

        daemon.arguments.extend(access.to_args());
        let data = invocation.request.data();
        if data != Path::new(USUAL_DATA) || Index::exists(&data) {
            daemon.path("--data", data);
        }
        Ok(Self { daemon, extension })
    }
}

/// Returns the folder in which the coordinator keeps its tokens.
fn tokens(invocation: &Invocation<'_>) -> PathBuf {
    match &invocation.options.shared.credentials {
        Some(folder) => folder.join("security"),
        None => invocation.output.join(SECURITY),
    }
}

fn adapt_to_terminal(coordinator: &mut Program, daemon: &mut Program, detail: Detail) {
    let terminal = |value: &str| (TERMINAL_ENV_VAR.to_owned(), value.to_owned());
    if detail == Detail::Brief {
        let json = (log::ENV_VAR.to_owned(), LogFormat::Json.name().to_owned());
        coordinator.environment.extend([terminal(BRIEF), json.clone()]);
        daemon.environment.push(json);
    } else if std::io::stderr().is_terminal() {
        coordinator.environment.push(terminal("1"));
    }
}

/// Returns the daemon, without the coordinator's address.
fn daemon(invocation: &Invocation<'_>, devices: &Devices) -> Program {
    let name = &invocation.options.shared.name;
    let mut daemon = Program::new("m2t-worker");
    daemon.option("--devices", [devices]);
    daemon.option("--name", name);
    daemon
        .arguments
        .extend(invocation.options.shared.network.to_args());
    if name.is_none() && invocation.position.of > 1 {
        // Cloned machines share a host name, so the machine's number is appended.
        let host = m2t_system::host_name();
        daemon.option("--name", [format!("{host}-{}", invocation.position.machine)]);
    }
    daemon
}
