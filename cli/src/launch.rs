//! `m2t launch`: starts a run over ssh, with the coordinator on the first host and a daemon on every host.
//!
//! ```text
//!  m2t launch ── ssh ──► m2t launch-agent      agent: passes on commands and output; may be cut off
//!                            │ finds or starts
//!                        m2t launch-keep      supervisor: runs the program in its own session
//!                            │
//!                        m2t-coordinator, or m2t-worker
//! ```
//! The programs outlive their ssh connection, because connections break more often than machines. The
//! launcher reconnects and prints the output that it missed. A new launcher can take over the run.
//!
//! `m2t train` is a launch without hosts: its programs are children of the launcher, and stop with it.

mod host_connection;
mod host_names;
mod hosts;
mod launcher;
mod logout;
mod plan;
mod program_supervisor;
mod protocol;
mod remote_agent;
mod remote_folder;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use clap::Args;
use m2t_common::protocol::sockets::PortRange;
use m2t_common::usage;
use m2t_decision::RunRequest;
use rustix::process::Signal;
use tokio::sync::mpsc;
use tokio::time::Instant;

pub use program_supervisor::supervise;
pub use remote_agent::serve_launcher;

pub(crate) use plan::LaunchPlan;
pub(crate) use protocol::{LISTENING, Program};

use super::{event_loop, until};
use launcher::{LaunchAction, LaunchInput, Launcher};
use protocol::HostEvent;

/// Hidden subcommand that runs [`serve_launcher`] on a host.
pub const AGENT_COMMAND: &str = "launch-agent";
/// Hidden subcommand that runs [`supervise`] on a host.
pub const KEEPER: &str = "launch-keep";

const EXAMPLES: &str = "\
HOSTS is a file with one host per line, as ssh knows it, and the options of its
m2t-worker:
  # comments and empty lines are ignored
  node-1       gpu:8
  node-2       gpu:8 --data /fast/packed
  me@10.0.0.3  0-3   --name third
  node-[4-6,9] gpu:8    # four hosts
  node-10:4,node-11:4   # with gpu:4
  node-12 slots=4       # the same
  node-13 --address eth1

Examples:
  m2t launch hosts.txt -f automatic --elastic --data /data/photos -o /runs/photos
  m2t launch hosts.txt -f 32x_v100_100e --data /data/imagenet/train \\
      --output /shared/runs/resnet50
  m2t launch hosts.txt -f /shared/my.toml --data /data/train \\
      --output /shared/runs/my --ssh \"ssh -i /keys/cluster -p 2222\" \\
      --programs /opt/m2t/bin --start-devices 8

Install m2t at the same path on all hosts. ssh must connect to them without a
password or a question. The coordinator runs on the first host. It reads the
experiment file and the weights there, and writes the output folder. Each line of
output begins with the name of its machine.

The run does not depend on this terminal. If a connection breaks, m2t launch
reconnects and prints what it missed. If m2t launch is killed, the run continues,
and the same command finds it again. Programs that are killed are restarted.

Ctrl-C stops the run on all hosts at a step with a checkpoint; the same command
continues there. A second Ctrl-C kills all programs.

Exit codes: 0 the run finished; 1 the terminal was closed, but the run continues;
2 invalid options, or a host cannot take part; 3 the run failed and cannot
continue; 4 the run was stopped by hand.";

/// In bytes.
const MAX_HOSTS_FILE: u64 = 1 << 20;

#[derive(Args, Clone, Debug)]
#[command(after_help = EXAMPLES, mut_args(|arg| match arg.get_id().as_str() {
    "experiment" | "data" | "output" => arg.required(true),
    _ => arg,
}))]
pub struct LaunchOptions {
    /// File with the hosts, one per line
    hosts: PathBuf,
    #[command(flatten)]
    run: RunRequest,
    /// Address on which the coordinator listens. With port 0, workers cannot find a restarted coordinator
    #[arg(long, value_name = "HOST:PORT", default_value = "0.0.0.0:7117", value_parser = m2t_system::listen_address)]
    listen: SocketAddr,
    /// Address of the coordinator's web page, or off [default: loopback, on the port after that of --listen]
    #[arg(long, value_name = "HOST:PORT|off")]
    http: Option<String>,
    /// Host name of the coordinator for the workers [default: the address of --listen, or else its name in HOSTS and all
    /// addresses of that host]
    #[arg(long, value_name = "HOST")]
    address: Option<String>,
    /// Let the workers listen only on these TCP ports, such as 7117-7199. Does not apply to NCCL [default: any]
    #[arg(long, value_name = "FIRST-LAST")]
    ports: Option<PortRange>,
    /// Run the coordinator on this machine instead of the first host
    #[arg(long)]
    here: bool,
    /// Run without encryption and without tokens; for private networks only
    #[arg(long)]
    insecure: bool,
    /// ssh command, with its options
    #[arg(long, value_name = "COMMAND", default_value = "ssh")]
    ssh: String,
    /// Folder of the m2t programs on the hosts [default: the folder of this m2t]
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// Set a variable for the programs on all hosts, such as NCCL_DEBUG=INFO; a name alone takes its value here. May be
    /// given several times
    #[arg(long, value_name = "NAME[=VALUE]", value_parser = variable)]
    env: Vec<(String, String)>,
    /// Print what would run on each host, and connect to none
    #[arg(long)]
    dry_run: bool,
}

pub fn launch(options: &LaunchOptions) -> anyhow::Result<ExitCode> {
    let path = options.hosts.display();
    let text = m2t_system::read_text_at_most(&options.hosts, MAX_HOSTS_FILE)
        .map_err(|error| usage!("cannot read the hosts in {path}: {error}"))?;
    let hosts = hosts::read(&text).map_err(|problem| usage!("{path}: {problem}"))?;
    if let Some(hint) = hosts.iter().find_map(|host| host.devices.as_ref()?.count_hint()) {
        m2t_program::log::warn_user(&format!("{path}: {hint}"));
    }

    let plan = LaunchPlan::new(options, &hosts)?;
    if options.dry_run {
        plan.describe(options.listen, &mut m2t_program::log::Results)?;
        return Ok(ExitCode::SUCCESS);
    }
    event_loop()?.block_on(run(&plan, m2t_program::log::write_stderr, std::future::pending()))
}

/// Runs the programs to their end. Returns the coordinator's exit code, unless a daemon ended the run, or `refusal`
/// yielded a reason to.
pub(crate) async fn run(
    plan: &LaunchPlan,
    print: impl Fn(&str),
    refusal: impl Future<Output = String>,
) -> anyhow::Result<ExitCode> {
    // Sending fails only if the receiver has ended, and has said so.
    let (signal, mut signals) = mpsc::unbounded_channel();
    let pass_on = move |received| signal.send(received).unwrap_or_default();
    m2t_system::on_stop_request(pass_on).context("cannot listen for signals")?;

    let (events, mut inbox) = mpsc::unbounded_channel();
    let mut hosts = Vec::new();
    for number in 0..plan.programs.len() {
        let (sender, commands) = mpsc::unbounded_channel();
        hosts.push(sender);

        let events = events.clone();
        let host = plan.hosts.get(number).cloned();
        let report = move |event| drop(events.send(LaunchInput::Host(number, event)));
        tokio::spawn(async move {
            let last = match host {
                Some((_, route)) => host_connection::run(route, commands, &report).await,
                None => program_supervisor::run_here(commands, &report)
                    .await
                    .map(HostEvent::Ended),
            };
            report(last.unwrap_or_else(|error| HostEvent::Refused(format!("{error:#}"))));
        });
    }

    let mut launcher = Launcher::new(plan.clone());
    let mut refusal = std::pin::pin!(refusal);
    loop {
        let input = tokio::select! {
            Some(input) = inbox.recv() => input,
            reason = &mut refusal, if !launcher.is_ending() => LaunchInput::Refuse(reason),
            () = until(launcher.deadline) => LaunchInput::Timeout,
            Some(signal) = signals.recv() => match signal {
                // The terminal is closed, but the run on the hosts goes on.
                Signal::HUP if !plan.hosts.is_empty() => return Ok(ExitCode::FAILURE),
                _ => LaunchInput::Interrupt,
            },
        };
        for action in launcher.handle(Instant::now(), input) {
            match action {
                LaunchAction::Print(line) => print(&line),
                LaunchAction::Command(number, command) => drop(hosts[number].send(command)),
                LaunchAction::Finish(code) => return Ok(code.into()),
            }
        }
    }
}

/// Parses `--env`: `NAME=VALUE`, or `NAME` for the value that the variable has here. Values reach the hosts with the
/// commands of the launcher, and stand in no command line there.
fn variable(typed: &str) -> Result<(String, String), String> {
    let name = typed.split('=').next().unwrap_or_default();
    let is_plain = name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    if name.is_empty() || !is_plain {
        return Err("write NAME=VALUE or NAME, with letters, digits and underscores in the name".to_owned());
    }

    let value = match typed.split_once('=') {
        Some((_, value)) => value.to_owned(),
        None => std::env::var(name)
            .map_err(|_| format!("{name} is not set here, or is not UTF-8; write {name}=VALUE"))?,
    };
    Ok((name.to_owned(), value))
}

/// Calls `attempt` for up to ten seconds.
fn retry<T>(attempt: impl Fn() -> Option<T>) -> Option<T> {
    (0..1000).find_map(|_| {
        std::thread::sleep(std::time::Duration::from_millis(10));
        attempt()
    })
}
