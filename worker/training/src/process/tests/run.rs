//! A run whose trainers are threads, connected by Gloo. Each machine has one device, and a letter for its name.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::mpsc::channel;
use std::sync::{Arc, Barrier};

use itertools::Itertools;
use m2t_common::protocol::machine::{StateSource, StopRequest};
use m2t_common::protocol::manifest::CheckpointName;
use m2t_common::protocol::placement::{Planner, PreferredRanks, Slowdowns};
use m2t_common::protocol::report::{DeviceEvent, StepReport};
use m2t_common::protocol::trainer::{GenerationConfig, OutputKind, Prepare};
use m2t_common::{DeviceId, DeviceIndex, Generation, Placement, Rank, Step};
use m2t_encoder::hardware::Hardware;
use m2t_encoder::model::to_vec;
use m2t_encoder::state::{State, StatisticsSet};
use parking_lot::Mutex;
use tch::{Kind, Tensor};

use super::experiment::{Experiment, N_SAMPLES, N_STEPS};
use crate::link::membership::Membership;
use crate::link::{EventSink, TrainerTask};
use crate::process::TrainerProcess;
use crate::process::fused_norms::FusedNorms;

pub(super) struct Run {
    /// What all devices are told, unless a test changes the copy of one.
    pub(super) usual: GenerationConfig,
    pub(super) devices: BTreeMap<DeviceId, Device>,
    relay: Arc<Relay>,
    /// Devices whose state the next generation replaces.
    pub(super) desynced: BTreeSet<DeviceId>,
    /// It owns the folders.
    _experiment: Experiment,
}

pub(super) struct Device {
    pub(super) process: TrainerProcess,
    pub(super) config: GenerationConfig,
}

/// How a generation ends, and after which step.
#[derive(Clone, Copy, Debug)]
pub(super) enum End {
    Regroup(u64),
    /// The group writes a checkpoint, and all trainers exit.
    Stop(u64),
    /// This machine dies, while the others begin the next step.
    LossOf(&'static str, u64),
    /// The group trains as far as it can.
    Open,
}

/// All that must be equal in two runs of one experiment.
#[derive(Debug, PartialEq)]
pub(super) struct Course {
    pub(super) digest: String,
    /// The losses of each step's ranks.
    pub(super) losses: BTreeMap<Step, Vec<f64>>,
    /// The weights, the optimizer's buffers and the statistics.
    state: Vec<Vec<f64>>,
}

/// Keeps the events of all devices, and passes the rendezvous on.
#[derive(Default)]
struct Relay {
    events: Mutex<Vec<DeviceEvent>>,
    group: Mutex<BTreeMap<DeviceId, Arc<Membership>>>,
    death: Mutex<Option<Arc<Death>>>,
}

struct Death {
    device: DeviceId,
    step: Step,
    /// All devices commit the step first.
    committed: Barrier,
}

struct Link {
    device: DeviceId,
    relay: Arc<Relay>,
}

pub(super) fn id(machine: &str) -> DeviceId {
    DeviceId {
        machine: machine.parse().unwrap(),
        index: DeviceIndex(0),
    }
}

impl Course {
    /// Returns the largest difference within the losses or a vector of the state, relative to that vector's largest number.
    pub(super) fn distance(&self, other: &Self) -> f64 {
        let vectors = |course: &Self| {
            Vec::from_iter(
                course
                    .losses
                    .values()
                    .chain(&course.state)
                    .map(|own| Tensor::from_slice(own)),
            )
        };
        let pairs = vectors(self).into_iter().zip_eq(vectors(other));
        let distances = pairs.map(|(own, other)| {
            ((own - &other).abs().max() / other.abs().max())
                .abs()
                .double_value(&[])
        });
        distances.max_by(f64::total_cmp).unwrap()
    }
}

impl Run {
    pub(super) fn of(experiment: &Experiment) -> Self {
        let output = experiment.new_folder();
        if let Some(file) = &experiment.input_file {
            std::fs::copy(file, output.join(file.file_name().unwrap())).unwrap();
        }

        let usual = GenerationConfig {
            generation: Generation(0),
            device: id("a"),
            placement: Placement::default(),
            recipe: experiment.recipe(),
            data: experiment.data.clone(),
            bound: None,
            n_samples: N_SAMPLES,
            output,
            output_kind: OutputKind::Own,
            probe: None,
            versions: Vec::new(),
            origin: None,
            start_from: StateSource::Initial,
            start_digest: None,
            is_start_evaluated: false,
            n_mismatches: 0,
            is_left_alone: false,
            stretches: Vec::new(),
            stop_request: StopRequest::Continue,
            address: Ipv4Addr::LOCALHOST.into(),
            ports: None,
        };
        Self {
            usual,
            devices: BTreeMap::new(),
            relay: Arc::default(),
            desynced: BTreeSet::new(),
            _experiment: experiment.clone(),
        }
    }

    pub(super) fn output(&self) -> &Path {
        &self.usual.output
    }

    /// Trains to the last step, after which all devices must have one state.
    pub(super) fn finish(&mut self, machines: &[&str]) -> Course {
        self.train(machines, End::Open);

        let mut digests = self.heard(|event| match event {
            DeviceEvent::Finished { state_digest, .. } => Some(state_digest.clone()),
            _ => None,
        });
        assert!(
            digests.len() == machines.len() && digests.iter().all_equal(),
            "{:#?}",
            self.heard(|event| Some(event.clone()).filter(|event| !matches!(event, DeviceEvent::Stepped(_))))
        );

        let mut losses = BTreeMap::new();
        for report in self.reports() {
            let earlier = losses.insert(report.step, report.loss_by_rank.clone());
            assert!(earlier.is_none_or(|earlier| earlier == report.loss_by_rank));
        }
        assert!(losses.keys().map(|step| step.0).eq(1..=N_STEPS), "{losses:?}");
        assert!(!losses.values().all_equal(), "{losses:?}");

        let state = self.state(machines[0]);
        let StatisticsSet { student, teacher } = state.statistics.for_rank(Rank(0));
        let mut vectors = state.vectors();
        vectors.extend([&student.mean, &student.var, &teacher.mean, &teacher.var].map(Tensor::shallow_clone));
        Course {
            digest: digests.swap_remove(0),
            losses,
            state: Vec::from_iter(
                vectors
                    .iter()
                    .map(|vector| to_vec::<f64>(&vector.to_kind(Kind::Double))),
            ),
        }
    }

    /// Runs a generation on these machines, and returns its placement.
    pub(super) fn train(&mut self, machines: &[&str], end: End) -> Placement {
        let placement = self.place(machines);
        self.train_in(&placement, end);
        placement
    }

    /// Places the batch on equally fast machines, as the coordinator does.
    pub(super) fn place(&self, machines: &[&str]) -> Placement {
        let recipe = &self.usual.recipe;
        let batch_per_rank = recipe.training.batch_per_rank();
        let planner = Planner {
            world: recipe.training.world,
            batch_per_rank,
            largest_slice: (recipe.run.elastic && recipe.needs_whole_ranks().is_none())
                .then(|| Planner::largest_slice_for(batch_per_rank)),
            min_devices: machines.len(),
            needs_second_machine: false,
            source: None,
            slowdowns: &Slowdowns::default(),
            homes: &PreferredRanks::new(),
        };
        planner
            .plan(&Vec::from_iter(machines.iter().copied().map(id)))
            .unwrap()
    }

    /// Runs a generation, in which no trainer may fail.
    pub(super) fn train_in(&mut self, placement: &Placement, end: End) {
        self.assign(placement, end);

        let relay = &*self.relay;
        std::thread::scope(|scope| {
            for (name, device) in &mut self.devices {
                if placement.index_of(name).is_some() {
                    scope.spawn(move || device.take_part(relay));
                }
            }
        });

        self.desynced.clear();
        match end {
            End::Stop(step) => {
                self.usual.start_from = StateSource::Checkpoint(CheckpointName::new(Step(step)));
                self.devices.clear();
            }
            End::LossOf(machine, _) => drop(self.devices.remove(&id(machine))),
            End::Regroup(_) | End::Open => {}
        }
    }

    /// Runs a generation in which all trainers fail, and returns their errors.
    pub(super) fn fail(&mut self, machines: &[&str]) -> Vec<String> {
        self.assign(&self.place(machines), End::Open);

        let relay = &*self.relay;
        std::thread::scope(|scope| {
            let devices = std::mem::take(&mut self.devices).into_values();
            let trainers =
                Vec::from_iter(devices.map(|mut device| scope.spawn(move || device.perform(relay))));
            let errors = trainers
                .into_iter()
                .map(|trainer| trainer.join().unwrap().unwrap_err());
            errors.map(|error| format!("{error:#}")).collect()
        })
    }

    /// Tells each device of the next generation what to do.
    fn assign(&mut self, placement: &Placement, end: End) {
        self.usual.generation.0 += 1;
        let generation = self.usual.generation;
        let n_mismatches = self.usual.n_mismatches;
        let start_from = self.source(placement);

        let mut group = BTreeMap::new();
        for placed in &placement.devices {
            let config = &mut self.device(placed.device.machine.as_str()).config;
            config.generation = generation;
            config.n_mismatches = n_mismatches;
            config.placement = placement.clone();
            config.start_from = start_from.clone();

            let membership = Membership::new(generation);
            let membership = match end {
                End::Regroup(step) => membership.ending_at(Step(step), StopRequest::Quiesce),
                End::Stop(step) => membership.ending_at(Step(step), StopRequest::Stop),
                End::LossOf(..) | End::Open => membership,
            };
            group.insert(placed.device.clone(), Arc::new(membership));
        }

        *self.relay.death.lock() = match end {
            End::LossOf(machine, step) => Some(Arc::new(Death {
                device: id(machine),
                step: Step(step),
                committed: Barrier::new(group.len()),
            })),
            _ => None,
        };
        *self.relay.group.lock() = group;
    }

    /// Prefers the newest state in memory to a checkpoint.
    fn source(&self, placement: &Placement) -> StateSource {
        let is_trusted =
            |name: &DeviceId| placement.index_of(name).is_some() && !self.desynced.contains(name);
        let trusted = self.devices.iter().filter(|(name, _)| is_trusted(name));
        let newest = trusted
            .filter_map(|(name, device)| Some((device.state()?.step, name)))
            .max();

        match newest {
            Some((step, name)) => StateSource::Peer {
                device: name.clone(),
                step,
                desynced: self.desynced.clone(),
            },
            None => self.usual.start_from.clone(),
        }
    }

    /// Starts the trainer of a machine, unless it runs.
    pub(super) fn device(&mut self, machine: &str) -> &mut Device {
        self.devices.entry(id(machine)).or_insert_with(|| {
            let link = Arc::new(Link {
                device: id(machine),
                relay: Arc::clone(&self.relay),
            });
            let lists = self.usual.output.clone();
            Device {
                process: TrainerProcess::new(link, Hardware::Cpu, FusedNorms::default(), lists),
                config: GenerationConfig {
                    device: id(machine),
                    ..self.usual.clone()
                },
            }
        })
    }

    /// Returns the state that a machine keeps between generations.
    pub(super) fn state(&self, machine: &str) -> &State {
        self.devices[&id(machine)].state().unwrap()
    }

    /// Returns what `pick` takes from the events of all devices so far.
    pub(super) fn heard<T>(&self, pick: impl Fn(&DeviceEvent) -> Option<T>) -> Vec<T> {
        let events = self.relay.events.lock();
        events.iter().filter_map(pick).collect()
    }

    pub(super) fn reports(&self) -> Vec<StepReport> {
        self.heard(|event| match event {
            DeviceEvent::Stepped(report) => Some(report.clone()),
            _ => None,
        })
    }

    /// Fails unless another device has confirmed every step of every device.
    pub(super) fn assert_verified(&self) {
        for report in self.reports() {
            let covers_all = report
                .check
                .as_ref()
                .is_some_and(|check| check.unchecked.is_empty());
            assert!(covers_all, "{report:?}");
        }
    }
}

impl Device {
    fn state(&self) -> Option<&State> {
        self.process.run.as_ref()?.state.as_ref()
    }

    pub(super) fn preparation(&self, is_late: bool) -> TrainerTask {
        TrainerTask::Prepare(Box::new(Prepare {
            recipe: self.config.recipe.clone(),
            data: self.config.data.clone(),
            bound: None,
            output: self.config.output.clone(),
            is_late,
        }))
    }

    fn take_part(&mut self, relay: &Relay) {
        if let Err(error) = self.perform(relay) {
            // The others would wait for this device.
            for membership in relay.group.lock().values() {
                membership.quiesce();
            }
            panic!("the trainer of {} fails: {error:#}", self.config.device);
        }
    }

    fn perform(&mut self, relay: &Relay) -> anyhow::Result<()> {
        let config = &self.config;
        let (task, tasks) = channel();
        if self.process.run.is_none() {
            task.send(self.preparation(config.generation > Generation(1)))
                .unwrap();
        }

        let membership = Arc::clone(&relay.group.lock()[&config.device]);
        task.send(TrainerTask::Start(Box::new(config.clone()), membership))
            .unwrap();
        drop(task);
        self.process.run(&tasks)
    }
}

impl EventSink for Link {
    fn send(&self, _: Generation, event: DeviceEvent) {
        let relay = &self.relay;
        let death = relay.death.lock().clone();
        match (&event, death) {
            (DeviceEvent::Rendezvous { rendezvous }, _) => {
                for membership in relay.group.lock().values() {
                    membership.set_rendezvous(rendezvous.clone());
                }
            }
            (DeviceEvent::Stepped(report), Some(death)) if report.step == death.step => {
                death.committed.wait();
                // This closes its connections, and the others notice nothing else.
                if self.device == death.device {
                    relay.group.lock()[&self.device].quiesce();
                }
            }
            _ => {}
        }
        relay.events.lock().push(event);
    }
}
