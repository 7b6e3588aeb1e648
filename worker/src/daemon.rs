//! The daemon's shell: carries out the supervisor's decisions and makes none itself.
//!
//! One task owns the supervisor. Everything else (the coordinator's stream, the trainers, the preflight
//! check, signals) only sends it events.
//!
//! The daemon needs a current-thread runtime because of how trainers are cleaned up: a trainer asks the
//! kernel to kill it when its parent dies, and the kernel takes the *thread* that started the trainer for the
//! parent. Every trainer must therefore be started from a thread that lives as long as the daemon: the main
//! thread, which runs this loop.

pub mod coordinator_stream;
mod courier;
mod kept_steps;
mod leftovers;
mod lists;
mod local_copy;
mod next_run;
mod output;
pub mod preflight;
mod probes;
mod spool;
mod surveyor;
mod token;
mod trainers;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use m2t_common::protocol::machine::{FromMachine, ListingProgress, Probe, ToMachine, Work};
use m2t_common::protocol::manifest::CheckpointName;
use m2t_common::protocol::report::DeviceEvent;
use m2t_common::{DeviceIndex, GpuName, Timestamp, error_chain};
use m2t_coordinator_client::CoordinatorEndpoint;
use m2t_machine::child::SHARED_LOG;
use m2t_machine::network::is_own;
use m2t_machine::survey::Hardware;
use m2t_program::log::set_context;
use m2t_program::time::Clock;
use m2t_run_files::checkpoints::CheckpointFolder;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::supervisor::{
    Direction, Effect, ExitReason, Input, Level, MachineIdentity, RunFolders, Supervisor, TrainerEvent,
    forwarded,
};
use courier::Transfers;
use kept_steps::KeptSteps;
use lists::{Lists, Originals};
use local_copy::{DifferentCopy, LocalCopy};
use probes::ProbePort;
use spool::{Deletions, Spool};
use surveyor::Surveyor;
use trainers::Trainers;

pub use trainers::arithmetic_variables;

#[derive(Clone, Debug)]
pub struct DaemonSettings {
    pub coordinator: CoordinatorEndpoint,
    pub identity: MachineIdentity,
    /// GPU of each device that is not a CPU share.
    pub gpus: BTreeMap<DeviceIndex, GpuName>,
    pub trainer: PathBuf,
    /// The folder of torch that a packaged trainer found at the start.
    pub torch: Option<PathBuf>,
    pub hardware: Hardware,
    /// Value of `--data`.
    pub data: Option<PathBuf>,
    /// Value of `--spool`.
    pub spool: Option<PathBuf>,
    pub tenure: Tenure,
    /// Value of `--join-timeout`.
    pub join_timeout: Option<Duration>,
}

/// How long a daemon serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tenure {
    OneRun,
    /// With `--stay`.
    RunAfterRun,
}

#[derive(Debug)]
pub enum DaemonEnding {
    Exit(ExitReason),
    /// The daemon is to start anew, so that nothing of the last run is left in it.
    NextRun,
}

#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "nearly all events are of the large variant"
)]
pub enum DaemonEvent {
    /// A stream to the coordinator is open. `outbox` takes the messages for this stream only.
    Up {
        address: IpAddr,
        outbox: mpsc::UnboundedSender<Outgoing>,
    },
    Input(Input),
}

/// Messages for a stream. Kept reports are read from the disk only as the stream takes them.
pub type Outgoing = Box<dyn Iterator<Item = FromMachine> + Send>;

/// The way into the task that owns the supervisor. Sending fails only if the daemon is exiting.
#[derive(Clone)]
pub struct Events(pub mpsc::UnboundedSender<DaemonEvent>);

impl Events {
    pub fn send(&self, input: Input) {
        let _ = self.0.send(DaemonEvent::Input(input));
    }
}

/// Runs the daemon until the run ends or the daemon is stopped. Must be called on the main thread, in a
/// current-thread runtime.
pub async fn run(settings: DaemonSettings) -> anyhow::Result<DaemonEnding> {
    ensure!(
        settings.trainer.is_file(),
        "there is no trainer program at {}; build it (cargo build --release -p m2t-trainer) or name it with --trainer",
        settings.trainer.display()
    );

    let (sender, mut inbox) = mpsc::unbounded_channel();
    let events = Events(sender.clone());
    let signals = Events(sender);
    let request_stop = move |_| signals.send(Input::StopRequested);
    m2t_system::on_stop_request(request_stop).context("cannot listen for signals")?;

    let trainers = Trainers::new(
        settings.trainer,
        settings.torch,
        settings.gpus,
        settings.identity.devices.clone(),
        events.clone(),
    )?;
    let transfers =
        Transfers::new(settings.coordinator.clone(), events.clone()).context("cannot start a thread")?;
    let machine = settings.identity.machine.clone();
    let spool = Spool::new(
        settings.spool.as_deref(),
        machine.clone(),
        transfers.courier.clone(),
    )?;

    let seed = settings.identity.instance;
    tokio::spawn(token::remind(settings.coordinator.clone()));
    let stream = coordinator_stream::maintain(
        settings.coordinator,
        seed,
        events.clone(),
        settings.tenure,
        settings.join_timeout,
    );
    let stream = tokio::spawn(stream);

    let copy = settings
        .data
        .map(|path| Arc::new(LocalCopy::new(path, settings.tenure)));
    let mut shell = DaemonShell {
        clock: Clock::start(),
        events,
        outbox: None,
        listing: ListingProgress::default(),
        kept: KeptSteps::new(trainers.sockets.path().to_owned()),
        deletions: Arc::default(),
        probed: ProbePort::new(machine, settings.identity.ports),
        deleting: JoinSet::new(),
        chosen_address: settings.identity.chosen_address,
        reached_at: None,
        trainers,
        transfers,
        spool,
        surveyor: Arc::new(Surveyor::new(settings.hardware, copy.clone())),
        copy,
    };

    let mut supervisor = Supervisor::new(settings.identity);
    let mut is_signalled = false;
    let reason = 'run: loop {
        let deadline = sleep_until(shell.clock, supervisor.next_deadline());
        let input = tokio::select! {
            Some(event) = inbox.recv() => shell.input(event),
            () = deadline => Input::Tick,
        };
        is_signalled |= matches!(input, Input::StopRequested);

        let mut effects = Vec::new();
        supervisor.handle(shell.clock.now(), input, &mut effects);
        for effect in effects {
            if let Some(reason) = shell.execute(effect) {
                break 'run supervisor.attribute(reason);
            }
        }
    };

    shell.close(supervisor.fetched_checkpoint()).await;
    if is_signalled || settings.tenure == Tenure::OneRun {
        return Ok(DaemonEnding::Exit(reason));
    }
    Ok(next_run::wait(reason, stream, &mut inbox).await)
}

struct DaemonShell {
    clock: Clock,
    events: Events,
    outbox: Option<mpsc::UnboundedSender<Outgoing>>,
    /// As the last heartbeat reported it.
    listing: ListingProgress,
    kept: KeptSteps,
    deletions: Arc<Deletions>,
    /// Deletions in the spool.
    deleting: JoinSet<std::io::Result<()>>,
    probed: ProbePort,
    chosen_address: Option<IpAddr>,
    /// The address at which the other machines reach a coordinator on this machine.
    reached_at: Option<IpAddr>,
    trainers: Trainers,
    transfers: Transfers,
    spool: Spool,
    surveyor: Arc<Surveyor>,
    copy: Option<Arc<LocalCopy>>,
}

impl DaemonShell {
    fn input(&mut self, event: DaemonEvent) -> Input {
        let input = match event {
            DaemonEvent::Up { address, outbox } => {
                self.outbox = Some(outbox);
                let reached_at = self.reached_at.filter(|address| is_own(*address));
                let address = self.chosen_address.or(reached_at).unwrap_or(address);
                self.trainers.set_address(address);
                match self.probed.listen_at(address) {
                    Ok(address) => Input::Connected { address },
                    Err(reason) => Input::Message(ToMachine::Refuse { reason }),
                }
            }
            // Behind a tunnel, a daemon on another machine also seems to be on the coordinator's.
            DaemonEvent::Input(Input::Message(ToMachine::ReachedAt { address })) if is_own(address) => {
                self.reached_at = Some(address);
                self.trainers.set_address(address);
                let outdated = self.trainers.outdated();
                match self.probed.listen_at(address) {
                    Ok(_) => Input::Moved { address, outdated },
                    Err(reason) => Input::Message(ToMachine::Refuse { reason }),
                }
            }
            DaemonEvent::Input(input) => input,
        };

        match &input {
            Input::Disconnected => self.outbox = None,
            Input::Trainer(key, TrainerEvent::Exited { .. }) => self.trainers.forget(*key),
            other => update_log_context(other),
        }
        input
    }

    fn send(&self, messages: impl Iterator<Item = FromMachine> + Send + 'static) {
        if let Some(outbox) = &self.outbox {
            // Fails only if the stream has just ended. `Disconnected` is then on its way, and the supervisor repeats its
            // messages after the reconnection.
            let _ = outbox.send(Box::new(messages));
        }
    }

    /// Reports the progress of a listing instead, if there has been any.
    fn send_heartbeat(&mut self) {
        let progress = ListingProgress::now();
        let message = if std::mem::replace(&mut self.listing, progress) == progress {
            FromMachine::Heartbeat
        } else {
            FromMachine::Listing(progress)
        };
        self.send(std::iter::once(message));
    }

    fn start_preflight(&mut self, folders: RunFolders) {
        if let Err(error) = self.trainers.sockets.restore() {
            let problem = format!("cannot restore the worker's temporary folder: {error}");
            return self.events.send(Input::PreflightDone(folders, Err(problem)));
        }

        let events = self.events.clone();
        let spool = self.spool.clone();
        let copy = self.copy.clone();
        let courier = self.transfers.courier.clone();
        // Trainers look for the lists beside their sockets.
        let folder = self.trainers.sockets.path().to_owned();

        tokio::task::spawn_blocking(move || {
            let result = spool.for_run(&folders).and_then(|spool| {
                let originals = match spool {
                    Some(_) => Originals::Remote(courier),
                    None => Originals::Shared(folders.output.clone()),
                };
                preflight::run_preflight(&folders, spool, copy.as_deref(), &Lists { folder, originals })
            });
            events.send(match result {
                Err(error) if error.is::<DifferentCopy>() => Input::CopyRefused(error.to_string()),
                _ => Input::PreflightDone(folders, result.map_err(|error| error_chain(&*error))),
            });
        });
    }

    async fn close(mut self, fetched: Option<&CheckpointName>) {
        self.transfers.cancel(Direction::Fetch);
        while self.deleting.join_next().await.is_some() {}
        self.spool.close(fetched);
    }

    fn execute(&mut self, effect: Effect) -> Option<ExitReason> {
        match effect {
            Effect::Send(FromMachine::Heartbeat) => self.send_heartbeat(),
            Effect::Send(message) => self.send(std::iter::once(message)),
            Effect::Keep(device, report) => self.kept.add(device, &report),
            Effect::SendKept(device) => match self.kept.read(device) {
                Ok(reports) => self.send(reports.map(move |report| forwarded(device, report))),
                Err(error) => tracing::warn!("cannot read the kept reports of device {device}: {error}"),
            },
            Effect::ForgetKept(device) => self.kept.forget(device),
            Effect::DeleteCheckpoint(output, name) => {
                // On a slow disk this takes long.
                self.deleting
                    .spawn_blocking(move || CheckpointFolder::of(&output).delete(&name));
                while self.deleting.try_join_next().is_some() {}
            }
            Effect::DeleteUnreported { output, probe, name } => self.deletions.add(output, probe, name),
            Effect::Probe(Probe { number, peers }) => {
                let events = self.events.clone();
                tokio::spawn(async move {
                    let unreachable = probes::unreachable(peers).await;
                    events.send(Input::Probed { number, unreachable });
                });
            }
            Effect::Survey(topic, folders) => {
                let surveyor = Arc::clone(&self.surveyor);
                // A later stream may lead to another coordinator, which has not asked.
                let outbox = self.outbox.clone()?;
                tokio::task::spawn_blocking(move || {
                    let answer = FromMachine::Surveyed(surveyor.answer(topic, &folders));
                    let _ = outbox.send(Box::new(std::iter::once(answer)));
                });
            }
            Effect::Preflight(folders) => self.start_preflight(folders),
            Effect::Transfer(direction, transfer) => self.transfers.start(direction, transfer),
            Effect::CancelTransfer(direction) => self.transfers.cancel(direction),
            Effect::Spawn(key, first) => self.trainers.spawn(key, first),
            Effect::SendToTrainer(key, line) => self.trainers.send(key, line),
            Effect::End(key) => self.trainers.end(key),
            Effect::Kill(key) => self.trainers.kill(key),
            Effect::Log(Level::Info, text) => tracing::info!("{text}"),
            Effect::Log(Level::Warning, text) => tracing::warn!("{text}"),
            Effect::Log(Level::Reported, text) if shares_log() => tracing::debug!("{text}"),
            Effect::Log(Level::Reported | Level::Error, text) => tracing::error!("{text}"),
            Effect::Exit(ending) => return Some(ending),
        }
        None
    }
}

/// Updates the run, the generation and the step that every log line carries.
fn update_log_context(input: &Input) {
    match input {
        Input::Message(ToMachine::Welcome(welcome)) => set_context("run", &*welcome.recipe.name),
        Input::Message(ToMachine::Assign(assignment)) => {
            set_context("generation", assignment.generation.0);
            if let Work::Train(group) = &assignment.work {
                set_context("step", group.start_from.step().0);
            }
        }
        Input::Trainer(_, TrainerEvent::Message(said)) if let DeviceEvent::Stepped(report) = &said.event => {
            set_context("step", report.step.0);
        }
        _ => {}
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
