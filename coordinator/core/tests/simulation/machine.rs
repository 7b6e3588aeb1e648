//! Model machine: a daemon that follows its assignment, and one trainer per device that outlives generations.

use std::collections::{BTreeMap, BTreeSet};

use m2t_common::protocol::machine::{
    Assignment, DatasetInfo, DeviceInfo, FromMachine, GroupSpec, Hello, ObjectVersions, Peer, Probe,
    ToMachine, UnreachablePeer, Work, run_id,
};
use m2t_common::protocol::report::DeviceEvent;
use m2t_common::protocol::sockets::ConnectionFailure;
use m2t_common::{DeviceId, DeviceIndex, Generation, MachineName};
use m2t_coordinator_core::StreamId;

use crate::history::Setting;
use crate::spool::{Parcel, Spool};
use crate::trainer::{Cluster, Process};

pub(crate) const DEVICES: usize = 2;

/// Milliseconds that a trainer has to leave its group unless the assignment says otherwise.
const QUIESCE_TIME: u64 = 30_000;
/// Milliseconds from the kill of a trainer until its GPU's driver has let it go. This is more than a heartbeat timeout.
const EXIT_TIME: u64 = 8_000;

/// A machine. `daemon` is `None` while it is down.
#[derive(Debug)]
pub(crate) struct Machine {
    pub(crate) name: MachineName,
    pub(crate) stream: Option<StreamId>,
    pub(crate) daemon: Option<Daemon>,
    next_instance: u64,
    pub(crate) has_spool: bool,
    has_gpus: bool,
    /// What earlier daemons have left in the spool of each run.
    pub(crate) leftovers: BTreeMap<&'static str, Parcel>,
}

#[derive(Debug)]
pub(crate) struct Daemon {
    instance: u64,
    /// The name of the run whose coordinator last spoke to it, and the id in its welcome.
    run: Option<&'static str>,
    run_id: Option<String>,
    /// Whether the coordinator has answered on the current stream. Until then, events are kept and not sent.
    admitted: bool,
    seen: Generation,
    work: Work,
    slots: Vec<DeviceSlot>,
    /// `None` with the shared disk.
    spool: Option<Spool>,
    /// What it listed when it was first welcomed.
    versions: Option<ObjectVersions>,
    frozen: Option<Frozen>,
}

/// A trainer that is frozen in its group. No neighbour can leave that group before it has exited.
#[derive(Debug)]
struct Frozen {
    slot: usize,
    /// When it will have exited. `None` until it is asked to leave.
    gone_at: Option<u64>,
}

#[derive(Debug)]
struct DeviceSlot {
    device: DeviceId,
    process: Option<Process>,
    /// Events of the generation `of`.
    log: Vec<DeviceEvent>,
    of: Generation,
    /// Newest generation in which a trainer was started. It is not started again in that generation.
    started: Generation,
}

impl Machine {
    pub(crate) fn new(index: usize, setting: &Setting) -> Self {
        Self {
            name: format!("m{index}").parse().unwrap(),
            stream: None,
            daemon: None,
            next_instance: 1,
            has_spool: setting.spooling & (1 << index) != 0,
            has_gpus: setting.has_gpus,
            leftovers: BTreeMap::new(),
        }
    }

    pub(crate) fn device(&self, which: usize) -> DeviceId {
        DeviceId {
            machine: self.name.clone(),
            index: DeviceIndex((which % DEVICES) as u32),
        }
    }

    /// Starts the daemon if it is down, and connects it if it has no stream.
    pub(crate) fn attach(&mut self, stream: StreamId) -> Option<Hello> {
        if self.stream.is_some() {
            return None;
        }
        let (instance, name) = (self.next_instance, self.name.clone());
        let daemon = self.daemon.get_or_insert_with(|| {
            self.next_instance += 1;
            Daemon::new(instance, &name, self.has_spool.then(Spool::default))
        });
        self.stream = Some(stream);
        daemon.admitted = false;
        let device = |index| DeviceInfo {
            index: DeviceIndex(index),
            kind: if self.has_gpus { "H100" } else { "cpu" }.into(),
            uuid: None,
            memory: None,
        };
        let living = |slot: &DeviceSlot| {
            let process = slot.process.as_ref()?;
            (process.generation > Generation(0)).then_some((slot.device.index, process.generation))
        };
        Some(Hello {
            instruction_set: "AMD AVX2".into(),
            libtorch: String::new(),
            network: None,
            machine: self.name.clone(),
            version: "1".into(),
            instance: daemon.instance,
            devices: vec![device(0), device(1)],
            address: "10.0.0.1".parse().unwrap(),
            is_address_chosen: false,
            probe_port: 7,
            trainers: daemon.slots.iter().filter_map(living).collect(),
            run: daemon.run_id.clone(),
        })
    }

    pub(crate) fn run(&self) -> Option<&'static str> {
        self.daemon.as_ref()?.run
    }

    fn leave_spool(&mut self) {
        let run = self.run();
        let parcel = self
            .daemon
            .as_mut()
            .and_then(|daemon| daemon.spool.as_mut()?.parcel.take());
        self.leftovers.extend(run.zip(parcel));
    }

    pub(crate) fn forget_run(&mut self, cluster: &mut Cluster) {
        self.leave_spool();
        if let Some(daemon) = &mut self.daemon {
            daemon.end_all(cluster);
            *daemon = Daemon::new(daemon.instance, &self.name, self.has_spool.then(Spool::default));
        }
    }

    pub(crate) fn kill(&mut self, cluster: &mut Cluster) -> Option<StreamId> {
        self.leave_spool();
        if let Some(daemon) = &mut self.daemon {
            daemon.end_all(cluster);
        }
        self.daemon = None;
        self.stream.take()
    }

    pub(crate) fn receive(&mut self, message: ToMachine, cluster: &mut Cluster) -> Vec<FromMachine> {
        let Some(daemon) = &mut self.daemon else {
            return Vec::new();
        };
        daemon.run = Some(cluster.storage.run);
        match message {
            ToMachine::Welcome(welcome) => {
                daemon
                    .run_id
                    .get_or_insert_with(|| run_id(&welcome.output, &welcome.probe, &welcome.recipe));
                daemon.admitted = true;
                let info = DatasetInfo {
                    n_samples: crate::shell::N_SAMPLES,
                    fingerprint: cluster.storage.run.into(),
                };
                let fetched = daemon.spool.iter().map(|spool| spool.fetched);
                let mut answer = Vec::from_iter(fetched.map(|fetched| FromMachine::Spooling { fetched }));
                let versions = vec![
                    daemon
                        .versions
                        .get_or_insert_with(|| cluster.storage.listing())
                        .clone(),
                ];
                answer.extend([FromMachine::Listed { versions }, FromMachine::Ready(info)]);
                answer.extend(daemon.repeat_events());
                answer
            }
            ToMachine::Assign(assignment) => daemon.reconcile(assignment, cluster),
            ToMachine::Survey { topic, .. } => vec![FromMachine::Surveyed(crate::shell::answer_on(topic))],
            ToMachine::Recorded { .. } | ToMachine::ReachedAt { .. } => Vec::new(),
            ToMachine::Probe(Probe { number, peers }) => {
                let is_cut = |peer: &Peer| cluster.cut.contains(&(self.name.clone(), peer.machine.clone()));
                let silent = |Peer { machine, address }| UnreachablePeer {
                    machine,
                    address,
                    failure: ConnectionFailure::Silent,
                };
                let unreachable = peers.into_iter().filter(is_cut).map(silent).collect();
                vec![FromMachine::Probed { number, unreachable }]
            }
            ToMachine::Refuse { .. } | ToMachine::Dismiss(_) => {
                self.kill(cluster);
                Vec::new()
            }
        }
    }

    /// Lets one trainer take its next action.
    pub(crate) fn work(&mut self, which: usize, cluster: &mut Cluster) -> Vec<FromMachine> {
        let Some(daemon) = &mut self.daemon else {
            return Vec::new();
        };
        if let Some(frozen) = &daemon.frozen {
            let is_gone = frozen.gone_at.is_some_and(|at| at <= cluster.now);
            let slot = frozen.slot;
            return if is_gone {
                self.kill_trainer(slot, cluster)
            } else {
                Vec::new()
            };
        }

        let slot = &mut daemon.slots[which % DEVICES];
        let event = slot
            .process
            .as_mut()
            .map(|process| process.work(cluster))
            .unwrap_or_default();
        let mut said = Vec::new();
        for event in event {
            match (event, &mut daemon.spool) {
                (DeviceEvent::Checkpointed(report), Some(spool)) => {
                    let (device, generation) = (slot.device.index, slot.of);
                    spool.parcel = Some(Parcel {
                        device,
                        generation,
                        report,
                    });
                }
                (event, _) => said.push(slot.say(event)),
            }
        }
        if slot.process.as_ref().is_some_and(Process::is_done) {
            slot.process = None;
        }
        daemon.send(said)
    }

    /// Completes the fetch, if there is one, and carries out its assignment.
    pub(crate) fn fetch(&mut self, cluster: &mut Cluster) -> Vec<FromMachine> {
        let Some(spool) = self.connected_spool() else {
            return Vec::new();
        };
        let Some(assignment) = spool.pending.take() else {
            return Vec::new();
        };
        let fetched = assignment.generation;
        spool.fetched = fetched;
        cluster.storage.damaged_spools.remove(&self.name);
        let mut said = vec![FromMachine::Spooling { fetched }];
        said.extend(self.receive(ToMachine::Assign(assignment), cluster));
        said
    }

    pub(crate) fn take_parcel(&mut self) -> Option<Parcel> {
        self.connected_spool()?.parcel.take()
    }

    pub(crate) fn report_delivery(&mut self, parcel: &Parcel, event: DeviceEvent) -> FromMachine {
        let (device, generation) = (parcel.device, parcel.generation);
        let slot = &mut self.daemon.as_mut().unwrap().slots[device.0 as usize];
        slot.log.extend((slot.of == generation).then(|| event.clone()));
        FromMachine::DeviceEvent {
            generation,
            device,
            event,
        }
    }

    fn connected_spool(&mut self) -> Option<&mut Spool> {
        self.stream?;
        let daemon = self.daemon.as_mut().filter(|daemon| daemon.admitted)?;
        daemon.spool.as_mut()
    }

    /// Kills a trainer, which its daemon notices at once.
    pub(crate) fn kill_trainer(&mut self, which: usize, cluster: &mut Cluster) -> Vec<FromMachine> {
        let Some(daemon) = &mut self.daemon else {
            return Vec::new();
        };
        let seen = daemon.seen;
        let slot = &mut daemon.slots[which % DEVICES];
        let Some(mut process) = slot.process.take() else {
            return Vec::new();
        };
        process.die(cluster);
        if process.generation < seen {
            (slot.of, slot.log) = (seen, Vec::new());
        }
        let reason = "killed".to_owned();
        let mut said = vec![slot.say(DeviceEvent::Failed { reason })];
        if daemon
            .frozen
            .take_if(|frozen| frozen.slot == which % DEVICES)
            .is_some()
        {
            said.extend(daemon.follow_work(cluster));
        }
        daemon.send(said)
    }

    /// Freezes a trainer if all of this machine are in a group.
    pub(crate) fn freeze(&mut self, which: usize) {
        let is_in_group = |slot: &DeviceSlot| slot.process.as_ref().is_some_and(Process::is_in_group);
        if let Some(daemon) = self
            .daemon
            .as_mut()
            .filter(|daemon| daemon.slots.iter().all(is_in_group))
        {
            let slot = which % DEVICES;
            daemon.frozen.get_or_insert(Frozen { slot, gone_at: None });
        }
    }

    pub(crate) fn lose_port(&mut self) {
        self.processes().for_each(|process| process.has_dead_port = true);
    }

    pub(crate) fn repair_port(&mut self) {
        self.processes().for_each(|process| process.has_dead_port = false);
    }

    fn processes(&mut self) -> impl Iterator<Item = &mut Process> {
        let slots = self.daemon.iter_mut().flat_map(|daemon| &mut daemon.slots);
        slots.filter_map(|slot| slot.process.as_mut())
    }
}

impl Daemon {
    fn new(instance: u64, machine: &MachineName, spool: Option<Spool>) -> Self {
        let slot = |index| DeviceSlot {
            device: DeviceId {
                machine: machine.clone(),
                index: DeviceIndex(index),
            },
            process: None,
            log: Vec::new(),
            of: Generation(0),
            started: Generation(0),
        };
        Self {
            instance,
            run: None,
            run_id: None,
            admitted: false,
            seen: Generation(0),
            work: Work::Idle,
            slots: vec![slot(0), slot(1)],
            spool,
            versions: None,
            frozen: None,
        }
    }

    fn send(&self, said: Vec<FromMachine>) -> Vec<FromMachine> {
        if self.admitted { said } else { Vec::new() }
    }

    fn end_all(&mut self, cluster: &mut Cluster) {
        self.frozen = None;
        for slot in &mut self.slots {
            if let Some(mut process) = slot.process.take() {
                process.die(cluster);
            }
        }
    }

    /// Returns all kept events with their generation.
    fn repeat_events(&self) -> Vec<FromMachine> {
        let mut said = Vec::new();
        for slot in &self.slots {
            said.extend(slot.log.iter().map(|event| slot.message(event.clone())));
            if slot.process.as_ref().is_some_and(Process::is_on_standby) {
                said.push(slot.message(DeviceEvent::Standby));
            }
        }
        said
    }

    fn reconcile(&mut self, assignment: Assignment, cluster: &mut Cluster) -> Vec<FromMachine> {
        if assignment.generation < self.seen {
            return Vec::new();
        }
        let assignment = match &mut self.spool {
            Some(spool) => spool.unless_fetching(assignment),
            None => Some(assignment),
        };
        let Some(assignment) = assignment else {
            return Vec::new();
        };
        (self.seen, self.work) = (assignment.generation, assignment.work);
        if self.work == Work::Idle {
            self.end_all(cluster);
            return Vec::new();
        }

        let said = match self.frozen {
            Some(_) => self.wait_for_frozen(cluster),
            None => self.follow_work(cluster),
        };
        self.send(said)
    }

    /// Asks the trainers to leave their group if the assignment demands that. Returns the reports of slow aborts.
    fn wait_for_frozen(&mut self, cluster: &mut Cluster) -> Vec<FromMachine> {
        let Some(frozen) = self.frozen.as_mut().filter(|frozen| frozen.gone_at.is_none()) else {
            return Vec::new();
        };
        let within = match &self.work {
            Work::Train(_) if self.slots[frozen.slot].started == self.seen => return Vec::new(),
            Work::Quiesce { within } => within.as_millis() as u64,
            _ => QUIESCE_TIME,
        };

        frozen.gone_at = Some(cluster.now + within + EXIT_TIME);
        cluster.n_slow_aborts += 1;
        let neighbour = &mut self.slots[(frozen.slot + 1) % DEVICES];
        let reason = "the generation is over".to_owned();
        vec![neighbour.say(DeviceEvent::Aborting { reason })]
    }

    fn follow_work(&mut self, cluster: &mut Cluster) -> Vec<FromMachine> {
        let mut said = Vec::new();
        for slot in &mut self.slots {
            said.extend(match &self.work {
                Work::Train(group) if group.placement.index_of(&slot.device).is_some() => {
                    slot.train(self.seen, group, cluster)
                }
                _ => slot.stand_by(self.seen, cluster),
            });
        }
        if self
            .spool
            .as_mut()
            .is_some_and(|spool| std::mem::take(&mut spool.has_deferred))
        {
            let is_idle = |slot: &&DeviceSlot| slot.process.as_ref().is_some_and(Process::is_on_standby);
            said.extend(
                self.slots
                    .iter()
                    .filter(is_idle)
                    .map(|slot| slot.message(DeviceEvent::Standby)),
            );
        }
        said
    }
}

impl DeviceSlot {
    fn message(&self, event: DeviceEvent) -> FromMachine {
        FromMachine::DeviceEvent {
            generation: self.of,
            device: self.device.index,
            event,
        }
    }

    fn say(&mut self, event: DeviceEvent) -> FromMachine {
        if event != DeviceEvent::Standby {
            self.log.push(event.clone());
        }
        self.message(event)
    }

    /// Ensures that the device has a trainer outside any group. One that still has a state says so in every
    /// generation.
    fn stand_by(&mut self, generation: Generation, cluster: &mut Cluster) -> Vec<FromMachine> {
        let Some(process) = &mut self.process else {
            self.process = Some(Process::new(&self.device));
            return Vec::new();
        };
        let mut event = process.hold(cluster);
        if event.is_none() && process.generation < generation {
            event = process.state_on_standby();
            if event.is_some() {
                process.generation = generation;
                (self.of, self.log) = (generation, Vec::new());
            }
        }
        event.into_iter().map(|event| self.say(event)).collect()
    }

    /// Ensures that the device has a trainer in this group, unless one has already failed in it.
    fn train(
        &mut self,
        generation: Generation,
        group: &GroupSpec,
        cluster: &mut Cluster,
    ) -> Vec<FromMachine> {
        let mut said = Vec::new();
        if self.started < generation {
            let process = self.process.get_or_insert_with(|| Process::new(&self.device));
            // A trainer in an older group leaves that one first.
            let event = process.hold(cluster);
            process.start(generation, group.clone());
            cluster.starts.push((self.device.clone(), generation));
            said.extend(event.into_iter().map(|event| self.say(event)));
            (self.started, self.of, self.log) = (generation, generation, Vec::new());
        } else if let Some(process) = &mut self.process {
            process.catch_up(generation, group);
        }
        said
    }
}

pub(crate) fn members(group: &GroupSpec) -> BTreeSet<DeviceId> {
    group
        .placement
        .devices
        .iter()
        .map(|placed| placed.device.clone())
        .collect()
}
