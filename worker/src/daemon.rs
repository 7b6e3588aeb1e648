//! The daemon's shell: carries out the supervisor's decisions and makes none itself.
//!
//! One task owns the supervisor. Everything else (the coordinator's stream, the trainers, the preflight
//! check, signals) only sends it events.
//!
//! The daemon needs a current-thread runtime because of how trainers are cleaned up: a trainer asks the
//! kernel to kill it when its parent dies, and the kernel takes the *thread* that started the trainer for the
//! parent. Every trainer must therefore be started from a thread that lives as long as the daemon: the main
//! thread, which runs this loop.

mod coordinator_stream;
mod kept_steps;
mod leftovers;
mod lines;
mod output;
pub mod preflight;
mod probes;
mod trainers;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use m2t_common::machine_protocol::{FromMachine, Probe, ToMachine, Work};
use m2t_common::report::DeviceEvent;
use m2t_common::{DeviceIndex, GpuName, Timestamp, error_chain};
use m2t_system::Clock;
use tokio::sync::mpsc;

use kept_steps::{KeptReports, KeptSteps};
use trainers::Trainers;

use crate::endpoint::CoordinatorEndpoint;
use crate::exit_reason::ExitReason;
use crate::supervisor::{Effect, Input, MachineIdentity, Notice, Supervisor, TrainerEvent};

#[derive(Clone, Debug)]
pub struct DaemonSettings {
    pub coordinator: CoordinatorEndpoint,
    pub identity: MachineIdentity,
    /// GPU of each device that is not a CPU share.
    pub gpus: BTreeMap<DeviceIndex, GpuName>,
    pub trainer: PathBuf,
}

#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    #[error(
        "there is no trainer program at {0}; build it (cargo build --release -p m2t-trainer) or name it with --trainer"
    )]
    NoTrainer(PathBuf),
    #[error("cannot create a folder for the trainers' sockets in TMPDIR or /tmp; make one of them writable")]
    SocketFolder(#[source] std::io::Error),
    #[error("cannot open a port for the probes of other machines")]
    Probes(#[source] std::io::Error),
    #[error("cannot listen for signals")]
    Signals(#[source] std::io::Error),
}

#[derive(Debug)]
enum DaemonEvent {
    /// A stream to the coordinator is open. `outbox` takes the messages for this stream only.
    Up {
        address: std::net::IpAddr,
        outbox: mpsc::UnboundedSender<Outgoing>,
    },
    Message(ToMachine),
    Down,
    Input(Input),
}

/// What a stream sends, in order.
#[derive(Debug)]
enum Outgoing {
    Message(FromMachine),
    /// Reports of a device's steps, which are read from the disk one by one.
    Kept(DeviceIndex, KeptReports),
}

/// Environment variable that `m2t train` sets for a daemon whose coordinator logs to the same terminal.
pub const SHARED_LOG: &str = "M2T_SHARED_LOG";

type Events = mpsc::UnboundedSender<DaemonEvent>;

/// Runs the daemon until the run ends or the daemon is stopped. Must be called on the main thread, in a
/// current-thread runtime.
pub async fn run(settings: DaemonSettings) -> Result<ExitReason, DaemonError> {
    if !settings.trainer.is_file() {
        return Err(DaemonError::NoTrainer(settings.trainer));
    }
    let (events, mut inbox) = mpsc::unbounded_channel();
    listen_for_signals(&events)?;
    let probed = probes::listen().await.map_err(DaemonError::Probes)?;
    let probe_port = probed.local_addr().map_err(DaemonError::Probes)?.port();
    tokio::spawn(probes::answer(probed));
    let trainers = Trainers::new((settings.trainer, settings.gpus), events.clone())?;
    tokio::spawn(coordinator_stream::maintain(
        settings.coordinator,
        settings.identity.instance,
        events.clone(),
    ));
    let mut shell = DaemonShell {
        clock: Clock::start(),
        events,
        outbox: None,
        kept: KeptSteps::new(trainers.folder().to_owned()),
        probe_port,
        trainers,
    };
    let mut supervisor = Supervisor::new(settings.identity);
    loop {
        let deadline = sleep_until(shell.clock, supervisor.next_deadline());
        let input = tokio::select! {
            Some(event) = inbox.recv() => shell.input(event),
            () = deadline => Input::Tick,
        };
        let mut effects = Vec::new();
        supervisor.handle(shell.clock.now(), input, &mut effects);
        for effect in effects {
            if let Some(ending) = shell.execute(effect) {
                return Ok(ending);
            }
        }
    }
}

fn listen_for_signals(events: &Events) -> Result<(), DaemonError> {
    let events = events.clone();
    let request_stop = move |_| {
        // Fails only if the daemon is exiting.
        let _ = events.send(DaemonEvent::Input(Input::StopRequested));
    };
    m2t_system::on_stop_request(request_stop).map_err(DaemonError::Signals)
}

struct DaemonShell {
    clock: Clock,
    events: Events,
    outbox: Option<mpsc::UnboundedSender<Outgoing>>,
    kept: KeptSteps,
    probe_port: u16,
    trainers: Trainers,
}

impl DaemonShell {
    fn input(&mut self, event: DaemonEvent) -> Input {
        update_log_context(&event);
        match event {
            DaemonEvent::Up { address, outbox } => {
                self.outbox = Some(outbox);
                self.trainers.address = Some(address);
                let address = SocketAddr::new(address, self.probe_port);
                Input::Connected { address }
            }
            DaemonEvent::Message(message) => Input::Message(message),
            DaemonEvent::Down => {
                self.outbox = None;
                Input::Disconnected
            }
            DaemonEvent::Input(input) => {
                if let Input::Trainer(key, TrainerEvent::Exited { .. }) = &input {
                    self.trainers.forget(*key);
                }
                input
            }
        }
    }

    fn send(&self, message: Outgoing) {
        if let Some(outbox) = &self.outbox {
            // Fails only if the stream has just ended. `Down` is then on its way, and the supervisor repeats its
            // messages after the reconnection.
            let _ = outbox.send(message);
        }
    }

    fn execute(&mut self, effect: Effect) -> Option<ExitReason> {
        match effect {
            Effect::Send(message) => self.send(Outgoing::Message(message)),
            Effect::Keep(device, report) => self.kept.add(device, &report),
            Effect::SendKept(device) => match self.kept.read(device) {
                Ok(reports) => self.send(Outgoing::Kept(device, reports)),
                Err(error) => tracing::warn!("cannot read the kept reports of device {device}: {error}"),
            },
            Effect::ForgetKept(device) => self.kept.forget(device),
            Effect::DeleteCheckpoint(folder) => {
                // On a slow disk this takes long. What is left is deleted when the coordinator is back.
                tokio::task::spawn_blocking(move || std::fs::remove_dir_all(folder));
            }
            Effect::Probe(Probe { number, peers }) => {
                let events = self.events.clone();
                tokio::spawn(async move {
                    let unreachable = probes::unreachable(peers).await;
                    let _ = events.send(DaemonEvent::Input(Input::Probed { number, unreachable }));
                });
            }
            Effect::Preflight(folders) => {
                let events = self.events.clone();
                tokio::task::spawn_blocking(move || {
                    let result = preflight::run_preflight(&folders).map_err(|error| error_chain(&error));
                    let _ = events.send(DaemonEvent::Input(Input::PreflightDone(folders, result)));
                });
            }
            Effect::Spawn(key, first) => self.trainers.spawn(key, first),
            Effect::SendToTrainer(key, line) => self.trainers.send(key, line),
            Effect::End(key) => self.trainers.end(key),
            Effect::Kill(key) => self.trainers.kill(key),
            Effect::Notify(notice) => log(&notice),
            Effect::Exit(ending) => return Some(ending),
        }
        None
    }
}

/// Updates the run, the generation and the step that every log line carries.
fn update_log_context(event: &DaemonEvent) {
    match event {
        DaemonEvent::Message(ToMachine::Welcome(welcome)) => {
            m2t_program::log::set_context("run", &*welcome.recipe.name);
        }
        DaemonEvent::Message(ToMachine::Assign(assignment)) => {
            m2t_program::log::set_context("generation", assignment.generation.0);
            if let Work::Train(group) = &assignment.work {
                m2t_program::log::set_context("step", group.start_from.step().0);
            }
        }
        DaemonEvent::Input(Input::Trainer(_, TrainerEvent::Message(message))) => {
            if let DeviceEvent::Stepped(report) = &message.event {
                m2t_program::log::set_context("step", report.step.0);
            }
        }
        DaemonEvent::Up { .. } | DaemonEvent::Message(_) | DaemonEvent::Down | DaemonEvent::Input(_) => {}
    }
}

fn log(notice: &Notice) {
    match notice {
        Notice::PreflightFailed { .. } | Notice::DatasetMismatch { .. } | Notice::TrainerFailed { .. }
            if shares_log() =>
        {
            tracing::debug!("{notice}");
        }
        Notice::PreflightFailed { .. }
        | Notice::DatasetMismatch { .. }
        | Notice::TrainerFailed { .. }
        | Notice::OldGeneration { .. } => {
            tracing::error!("{notice}");
        }
        Notice::Killed { .. }
        | Notice::LeftWithoutDrain
        | Notice::FinishedUnheard { .. }
        | Notice::NotWelcomed
        | Notice::AnotherRun
        | Notice::StartsAgain { .. } => {
            tracing::warn!("{notice}");
        }
        Notice::Welcomed { .. }
        | Notice::PreflightPassed { .. }
        | Notice::Generation { .. }
        | Notice::StandingBy { .. }
        | Notice::Quiescing { .. }
        | Notice::Quiesced { .. }
        | Notice::Leaving => {
            tracing::info!("{notice}");
        }
    }
}

/// Whether the coordinator logs to the same place. Then it tells what this daemon reports to it.
pub fn shares_log() -> bool {
    std::env::var_os(SHARED_LOG).is_some()
}

async fn sleep_until(clock: Clock, deadline: Option<Timestamp>) {
    match deadline {
        // Timestamps are truncated to milliseconds. Without the extra one, the tick could come too early
        // again and again.
        Some(deadline) => tokio::time::sleep(clock.until(deadline) + Duration::from_millis(1)).await,
        None => std::future::pending().await,
    }
}
