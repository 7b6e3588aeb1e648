//! A simulated machine: the daemon's supervisor in a shell that starts no process.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use m2t_common::protocol::machine::{DatasetInfo, DeviceInfo};
use m2t_common::protocol::trainer::VERSION;
use m2t_common::{DeviceIndex, Timestamp};
use m2t_coordinator_client::CoordinatorEndpoint;
use m2t_worker::daemon::{DaemonEvent, Events, Outgoing, coordinator_stream};
use m2t_worker::supervisor::{Effect, Input, MachineIdentity, PreflightResult, Supervisor};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;

use super::trainers::{Order, TrainerId};

/// Nobody connects to it, because probes are simulated.
const PROBE_PORT: u16 = 1;
/// Time between two ticks while nothing is due.
const IDLE: Duration = Duration::from_secs(1);

pub(super) struct SimulatedMachine {
    number: usize,
    supervisor: Supervisor,
    data: DatasetInfo,
    events: Events,
    outbox: Option<UnboundedSender<Outgoing>>,
    trainers: UnboundedSender<Order>,
}

impl SimulatedMachine {
    /// Returns the machine and its inbox.
    pub(super) fn new(
        number: usize,
        n_devices: u32,
        data: DatasetInfo,
        trainers: UnboundedSender<Order>,
    ) -> (Self, UnboundedReceiver<DaemonEvent>) {
        let device = |index| DeviceInfo {
            index: DeviceIndex(index),
            kind: "cpu".to_owned(),
            uuid: None,
            memory: None,
        };
        let supervisor = Supervisor::new(MachineIdentity {
            machine: format!("node-{number:03}").parse().expect("the name is valid"),
            version: VERSION.to_owned(),
            instance: number as u64,
            instruction_set: "Intel AVX2".to_owned(),
            n_cores: n_devices as usize,
            libtorch: "simulated".to_owned(),
            devices: (0..n_devices).map(device).collect(),
            network: None,
            chosen_address: None,
            ports: None,
        });
        let (events, inbox) = unbounded_channel();
        (
            Self {
                number,
                supervisor,
                data,
                events: Events(events),
                outbox: None,
                trainers,
            },
            inbox,
        )
    }

    pub(super) fn events(&self) -> Events {
        self.events.clone()
    }

    /// Runs until the supervisor exits. The stream ends with this future.
    pub(super) async fn run(
        mut self,
        coordinator: CoordinatorEndpoint,
        mut inbox: UnboundedReceiver<DaemonEvent>,
    ) {
        let stream = coordinator_stream::maintain(
            coordinator,
            self.number as u64,
            self.events(),
            m2t_worker::daemon::Tenure::OneRun,
            None,
        );
        let _stream = JoinSet::from_iter([stream]);
        let start = Instant::now();
        let now = || Timestamp(0).after(start.elapsed());
        let mut effects = Vec::new();
        loop {
            let wait = self
                .supervisor
                .next_deadline()
                .map_or(IDLE, |due| due.since(now()));
            let event = tokio::time::timeout(wait + Duration::from_millis(1), inbox.recv()).await;
            let input = event
                .ok()
                .flatten()
                .map_or(Input::Tick, |event| self.input(event));
            self.supervisor.handle(now(), input, &mut effects);
            for effect in effects.drain(..) {
                if matches!(effect, Effect::Exit(_)) {
                    return;
                }
                self.execute(effect);
            }
        }
    }

    fn input(&mut self, event: DaemonEvent) -> Input {
        match event {
            DaemonEvent::Up { address, outbox } => {
                self.outbox = Some(outbox);
                let address = SocketAddr::new(address, PROBE_PORT);
                Input::Connected { address }
            }
            DaemonEvent::Input(input) => input,
        }
    }

    /// A channel is closed only if its stream has just ended, or the fleet ends.
    fn execute(&self, effect: Effect) {
        let trainer = |key| TrainerId {
            machine: self.number,
            key,
        };
        match effect {
            Effect::Send(message) => {
                if let Some(outbox) = &self.outbox {
                    let _ = outbox.send(Box::new(std::iter::once(message)));
                }
            }
            Effect::Preflight(folders) => {
                let found = PreflightResult {
                    info: self.data.clone(),
                    difference: None,
                    versions: Vec::new(),
                    spool: None,
                    copy: None,
                };
                self.events.send(Input::PreflightDone(folders, Ok(found)));
            }
            Effect::Probe(probe) => self.events.send(Input::Probed {
                number: probe.number,
                unreachable: Vec::new(),
            }),
            Effect::Spawn(key, line) | Effect::SendToTrainer(key, line) => {
                let _ = self.trainers.send(Order::Line(trainer(key), line));
            }
            Effect::End(key) | Effect::Kill(key) => {
                let _ = self.trainers.send(Order::End(trainer(key)));
            }
            // The machine has no disk and no log.
            _ => {}
        }
    }
}
