//! Unit tests: each builds a state, passes one input and compares the effects as text. The text leaves out
//! notices; `Story::notices` returns their kinds.

mod balance;
mod connecting;
mod data;
mod ending;
mod evaluations;
mod first_state;
mod forming;
mod isolation;
mod links;
mod loading;
mod membership;
mod orders;
mod pace;
mod placements;
mod replacements;
mod replicas;
mod resume;
mod roster;
mod samples;
mod scenarios;
mod spools;
mod stop_requests;
mod survey;
mod text;
mod time_budget;
mod training;
mod unattended;
mod verification;
mod versions;
mod writers;

use std::collections::{BTreeMap, BTreeSet};

use m2t_common::protocol::machine::{
    DatasetInfo, DeviceInfo, FromMachine, Hello, StateSource, StopRequest, ToMachine, Work,
};
use m2t_common::protocol::manifest::CheckpointName;
use m2t_common::protocol::report::{CheckpointCost, CheckpointReport, DeviceEvent, Rendezvous, StepReport};
use m2t_common::recipe::resolve;
use m2t_common::recipe::resolve::RecipeSource;
use m2t_common::{DeviceId, DeviceIndex, Generation, Placement, Recipe, Step, Timestamp};
use std::time::Duration;

use crate::{Core, CoreSettings, DiskState, Effect, FoundCheckpoint, Input, JournalRecord, StreamId};
use text::*;

/// 4 ranks, a global batch of 8 and 12 steps. 24 images make 3 steps an epoch. Two checkpoints are kept, and
/// the heartbeat timeout is 3 s.
fn recipe() -> Recipe {
    let toml = "world = 4\nbatch = 8\nsteps = 12\nwarmup_epochs = 1\n[run]\nkeep_checkpoints = 2";
    resolve(RecipeSource::Experiment { name: "test", toml }, &[], None).unwrap()
}

fn settings(min_devices: u32) -> CoreSettings {
    CoreSettings {
        recipe: recipe(),
        start_devices: min_devices,
        is_minimum_given: false,
        n_machines: None,
        min_devices,
        replace_wait: Duration::ZERO,
        deadline: None,
        job_stop: None,
        continuation: Some("m2t train --init ".into()),
        data: "/data".into(),
        output: "/output".into(),
        probe: "probe".into(),
        version: "1".into(),
    }
}

fn facts() -> DatasetInfo {
    DatasetInfo {
        n_samples: 24,
        fingerprint: "f".into(),
    }
}

fn checkpoint(step: u64) -> CheckpointReport {
    CheckpointReport {
        name: CheckpointName::new(Step(step)),
        step: Step(step),
        state_digest: format!("d{step}"),
        is_fallback: false,
        cost: CheckpointCost::default(),
    }
}

fn found(step: u64) -> FoundCheckpoint {
    FoundCheckpoint {
        report: checkpoint(step),
        n_samples: 24,
        origin: None,
    }
}

fn report(step: u64) -> StepReport {
    StepReport {
        step: Step(step),
        loss: 4.0 - step as f64 / 10.0,
        loss_by_rank: vec![1.0; 4],
        gradient_norm: 1.0,
        duration: Duration::from_millis(100),
        data_wait: Duration::from_millis(10),
        ..StepReport::default()
    }
}

/// A core with its clock, its journal and its last effects.
struct Story {
    core: Core,
    now: u64,
    journal: Vec<JournalRecord>,
    /// Records since the core was started, the first of which are durable.
    n_records: u64,
    /// Whether the disk takes records.
    has_disk: bool,
    last: Vec<Effect>,
}

impl Story {
    fn new(min_devices: u32) -> Self {
        Self::resumed(min_devices, Vec::new(), DiskState::default())
    }

    fn resumed(min_devices: u32, journal: Vec<JournalRecord>, disk: DiskState) -> Self {
        Self::resumed_at(1_000, settings(min_devices), journal, disk)
    }

    fn resumed_at(now: u64, settings: CoreSettings, journal: Vec<JournalRecord>, disk: DiskState) -> Self {
        let core = Core::new(settings, journal.clone()).unwrap();
        let mut story = Self {
            core,
            now,
            journal,
            n_records: 0,
            has_disk: true,
            last: Vec::new(),
        };
        story.input(Input::Started(disk));
        story
    }

    /// Passes an input to the core, and then the report that all records are durable.
    fn input(&mut self, input: Input) {
        self.last.clear();
        self.core.handle(Timestamp(self.now), input, &mut self.last);
        let n_before = self.journal.len();
        self.journal
            .extend(self.last.iter().filter_map(|effect| match effect {
                Effect::Persist(record) => Some(record.clone()),
                _ => None,
            }));
        self.n_records += (self.journal.len() - n_before) as u64;
        if self.has_disk {
            let n_records = self.n_records;
            let durable = Input::Persisted { n_records };
            self.core.handle(Timestamp(self.now), durable, &mut self.last);
        }
    }

    fn say(&mut self, stream: u64, message: FromMachine) {
        self.input(Input::Message {
            stream: StreamId(stream),
            message,
        });
    }

    /// Sends the `Hello` of a daemon whose instance number is 7.
    fn hello(&mut self, stream: u64, machine: &str, n_devices: u32) {
        self.say(stream, FromMachine::Hello(hello(machine, 7, n_devices)));
    }

    /// Attaches a machine with two devices that is ready to train.
    fn join(&mut self, stream: u64, machine: &str) {
        self.hello(stream, machine, 2);
        self.say(stream, FromMachine::Ready(facts()));
        self.warm(stream, 2);
    }

    /// Reports the trainers of a machine as on standby.
    fn warm(&mut self, stream: u64, n_devices: u32) {
        for device in 0..n_devices {
            self.news_of(0, stream, device, DeviceEvent::Standby);
        }
    }

    fn news(&mut self, stream: u64, device: u32, event: DeviceEvent) {
        let generation = self.core.status().generation;
        self.news_of(generation.0, stream, device, event);
    }

    fn news_of(&mut self, generation: u64, stream: u64, device: u32, event: DeviceEvent) {
        self.say(
            stream,
            FromMachine::DeviceEvent {
                generation: Generation(generation),
                device: DeviceIndex(device),
                event,
            },
        );
    }

    /// Sends an event from each of the four devices of machines a (stream 1) and b (stream 2).
    fn news_of_all(&mut self, event: &DeviceEvent) {
        for (stream, device) in [(1, 0), (1, 1), (2, 0), (2, 1)] {
            self.news(stream, device, event.clone());
        }
    }

    /// Returns a run in which machines a and b train and have done no step yet.
    fn training(min_devices: u32) -> Self {
        let mut story = Self::new(min_devices);
        story.join(1, "a");
        story.join(2, "b");
        story.meet();
        story
    }

    /// Reports that devices of the newest generation quiesced at `step`.
    fn hold(&mut self, devices: &[(u64, u32)], step: u64) {
        for &(stream, device) in devices {
            let held = DeviceEvent::Quiesced {
                step: Step(step),
                broken: None,
            };
            self.news(stream, device, held);
        }
    }

    fn fail(&mut self, stream: u64, device: u32, reason: &str) {
        let reason = reason.to_owned();
        self.news(stream, device, DeviceEvent::Failed { reason });
    }

    /// Completes the rendezvous of the forming generation and reports all devices as ready.
    fn meet(&mut self) {
        let rendezvous = Rendezvous(b"h:1".to_vec());
        self.news(1, 0, DeviceEvent::Rendezvous { rendezvous });
        let step = self.core.status().progress.unwrap().step;
        self.news_of_all(&DeviceEvent::Ready { step });
    }

    fn step(&mut self) {
        let next = self.core.status().progress.unwrap().step.next();
        self.news_of_all(&DeviceEvent::Stepped(report(next.0)));
    }

    /// Has the first device write the committed step, and the shell verify it.
    fn checkpoint(&mut self) {
        let report = checkpoint(self.core.status().progress.unwrap().step.0);
        self.news(1, 0, DeviceEvent::Checkpointed(report.clone()));
        self.input(Input::CheckpointVerified(report));
    }

    /// Lets time pass. The machines on the streams `alive` send heartbeats, then the core gets a tick.
    fn wait(&mut self, milliseconds: u64, alive: &[u64]) {
        self.now += milliseconds;
        for &stream in alive {
            self.say(stream, FromMachine::Heartbeat);
        }
        self.input(Input::Tick);
    }

    fn now_after(&self, milliseconds: u64) -> Timestamp {
        Timestamp(self.now + milliseconds)
    }

    fn effects(&self) -> Vec<String> {
        self.last.iter().filter_map(show).collect()
    }

    fn notices(&self) -> Vec<&'static str> {
        let kind = |effect: &Effect| match effect {
            Effect::Notify { notice, .. } => Some(notice.kind()),
            _ => None,
        };
        self.last.iter().filter_map(kind).collect()
    }

    fn phase_and_reason(&self) -> String {
        let status = self.core.status();
        format!("{:?}: {}", status.phase, status.reason)
    }
}

pub(crate) fn hello(machine: &str, instance: u64, n_devices: u32) -> Hello {
    let device = |index| DeviceInfo {
        index: DeviceIndex(index),
        kind: "cpu".into(),
        uuid: None,
        memory: None,
    };
    Hello {
        instruction_set: "AMD AVX2".into(),
        libtorch: String::new(),
        network: None,
        machine: machine.parse().unwrap(),
        version: "1".into(),
        instance,
        devices: (0..n_devices).map(device).collect(),
        address: "10.0.0.1".parse().unwrap(),
        is_address_chosen: false,
        probe_port: 7,
        trainers: BTreeMap::new(),
        run: None,
    }
}
