//! The simulated world: coordinator, machines, network, disk and clock.

use m2t_common::Timestamp;
use m2t_common::machine_protocol::{FromMachine, RunOutcome};
use m2t_common::operator_command::OperatorCommand;
use m2t_coordinator_core::{Backlog, Input, RequestId, StreamId};

use crate::action::Action;
use crate::history::Setting;
use crate::invariants::Violation;
use crate::machine::{DEVICES, Machine};
use crate::mutations::Mutation;
use crate::network::{Network, Packet};
use crate::shell::{Disk, Shell};
use crate::trainer::Cluster;

/// Counts that show how far the histories get.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Seen {
    pub(crate) steps: u64,
    pub(crate) generations: u64,
    pub(crate) from_checkpoint: u64,
    pub(crate) from_memory: u64,
    /// Steps that all devices of a group did, with repetitions.
    pub(crate) done: u64,
    /// Restarted coordinators whose generation was still training.
    pub(crate) went_on: u64,
    pub(crate) crashes: u64,
    pub(crate) set_aside: u64,
    /// Machines that were left out because others could not reach them.
    pub(crate) cut_off: u64,
    /// Checkpoints that travelled, or that the core did not want.
    pub(crate) delivered: u64,
    pub(crate) fetched: u64,
    pub(crate) unwanted: u64,
}

impl Seen {
    pub(crate) fn add(&mut self, more: Self) {
        self.steps += more.steps;
        self.generations += more.generations;
        self.done += more.done;
        self.from_checkpoint += more.from_checkpoint;
        self.from_memory += more.from_memory;
        self.went_on += more.went_on;
        self.crashes += more.crashes;
        self.set_aside += more.set_aside;
        self.cut_off += more.cut_off;
        self.delivered += more.delivered;
        self.fetched += more.fetched;
        self.unwanted += more.unwanted;
    }
}

#[derive(Debug)]
pub(crate) struct World {
    shell: Shell,
    now: u64,
    machines: Vec<Machine>,
    network: Network,
    cluster: Cluster,
    next_stream: u64,
    next_ticket: u64,
}

impl World {
    pub(crate) fn new(setting: &Setting, mutation: Option<Mutation>) -> Self {
        let mut world = Self {
            shell: Shell::new(setting, mutation),
            now: 1_000,
            machines: (0..setting.n_machines)
                .map(|i| Machine::new(i, setting))
                .collect(),
            network: Network::default(),
            cluster: Cluster {
                total: setting.total,
                ..Cluster::default()
            },
            next_stream: 0,
            next_ticket: 0,
        };
        let spooling = world.machines.iter().filter(|machine| machine.has_spool);
        world.cluster.spooling = spooling.map(|machine| machine.name.clone()).collect();
        world.start();
        world
    }

    pub(crate) fn end(self) -> Result<Seen, Vec<Violation>> {
        if self.shell.is_broken() {
            Err(self.shell.broken)
        } else {
            let done = self.cluster.n_done;
            Ok(Seen {
                done,
                ..self.shell.seen
            })
        }
    }

    pub(crate) fn act(&mut self, action: Action) {
        if self.shell.is_broken() {
            return;
        }
        let n = self.machines.len();
        let pick = |index: u8| usize::from(index) % n;
        match action {
            Action::Deliver(index) => {
                if let Some(packet) = self.network.take(index.into()) {
                    self.deliver(packet);
                }
            }
            Action::Repeat(index) => self.network.repeat(index.into()),
            Action::Lose(index) => self.network.lose(index.into()),
            Action::Work(index) => {
                let news = self.machines[pick(index)].work(usize::from(index) / n, &mut self.cluster);
                self.say(pick(index), news);
            }
            Action::Heartbeat(index) => self.say(pick(index), vec![FromMachine::Heartbeat]),
            Action::Attach(index) => self.attach(pick(index)),
            Action::BreakStream(index) => {
                if let Some(stream) = self.machines[pick(index)].stream {
                    self.network.break_stream(stream);
                }
            }
            Action::KillTrainer(index) => {
                let news = self.machines[pick(index)].kill_trainer(usize::from(index) / n, &mut self.cluster);
                self.say(pick(index), news);
            }
            Action::KillDaemon(index) => {
                if let Some(stream) = self.machines[pick(index)].kill(&mut self.cluster) {
                    self.network.break_stream(stream);
                }
            }
            Action::Leave(index) => self.say(pick(index), vec![FromMachine::Leaving]),
            Action::ToggleLink(index) => {
                let [from, to] =
                    [index, index / n as u8].map(|index| self.machines[pick(index)].name.clone());
                if from != to && !self.cluster.cut.remove(&(from.clone(), to.clone())) {
                    self.cluster.cut.insert((from, to));
                }
            }
            Action::ToggleData(index) => {
                let device = self.machines[pick(index)].device(usize::from(index) / n);
                if !self.cluster.without_data.remove(&device) {
                    self.cluster.without_data.insert(device);
                }
            }
            Action::Round => self.round(),
            Action::Verify => self.verify(),
            Action::Transfer(index) => self.transfer(pick(index)),
            Action::Advance(milliseconds) => {
                self.now += milliseconds;
                self.input(&Input::Tick);
            }
            Action::CrashCoordinator(after) => self.shell.fuse = Some(after),
            Action::StopCoordinator => self.input(&Input::Stop),
            Action::Order(choice) => self.order(choice, pick(choice)),
            Action::Disk(disk) => self.set_disk(disk),
            Action::Sync => self.sync(),
        }
        if self
            .shell
            .ended
            .is_some_and(|outcome| outcome != RunOutcome::Finished)
        {
            self.restart();
        }
    }

    /// Repairs all faults and starts everything that is down. The run must then finish.
    pub(crate) fn heal_and_finish(&mut self) {
        self.shell.fuse = None;
        self.cluster.without_data.clear();
        self.set_disk(Disk::AtOnce);
        self.cluster.cut.clear();
        for _ in 0..2_000 {
            if self.shell.is_broken() {
                return;
            }
            match self.shell.ended {
                Some(RunOutcome::Finished) => return self.shell.over(&self.cluster),
                Some(_) => self.restart(),
                None => self.ask(OperatorCommand::Resume),
            }
            for machine in 0..self.machines.len() {
                self.ask(OperatorCommand::Readmit(self.machines[machine].name.clone()));
            }
            self.round();
        }
        let what = format!("{:#?}\n{:#?}", self.shell.status(), self.machines);
        self.shell.fail("progress", what);
    }

    fn order(&mut self, choice: u8, machine: usize) {
        self.ask(match choice % 5 {
            0 => OperatorCommand::Pause,
            1 => OperatorCommand::Resume,
            2 => OperatorCommand::Stop,
            3 => OperatorCommand::Readmit(self.machines[machine].name.clone()),
            _ => OperatorCommand::Drain(self.machines[machine].name.clone()),
        });
    }

    fn ask(&mut self, command: OperatorCommand) {
        let request = RequestId(self.next_ticket);
        self.next_ticket += 1;
        self.input(&Input::Command { request, command });
    }

    /// Does everything that is possible once. If nothing is, time passes.
    fn round(&mut self) {
        let mut idle = true;
        for machine in 0..self.machines.len() {
            self.attach(machine);
            for device in 0..DEVICES {
                let news = self.machines[machine].work(device, &mut self.cluster);
                idle &= news.is_empty();
                self.say(machine, news);
            }
            self.transfer(machine);
        }
        while !self.shell.verifying.is_empty() {
            self.verify();
        }
        self.sync();
        idle &= self.network.is_empty();
        self.deliver_all();
        if idle {
            self.now += 500;
            for machine in 0..self.machines.len() {
                self.say(machine, vec![FromMachine::Heartbeat]);
            }
            self.deliver_all();
            self.input(&Input::Tick);
        }
    }

    /// Delivers all packets in order, including replies, which must come to an end.
    fn deliver_all(&mut self) {
        for _ in 0..10_000 {
            let Some(packet) = self.network.take_first() else {
                return;
            };
            self.deliver(packet);
        }
        let what = format!("replies cause replies without end: {:?}", self.network);
        self.shell.fail("silence", what);
    }

    fn attach(&mut self, machine: usize) {
        let stream = StreamId(self.next_stream);
        if let Some(hello) = self.machines[machine].attach(stream) {
            self.next_stream += 1;
            self.network.send(Packet::Up(stream, FromMachine::Hello(hello)));
        }
    }

    fn say(&mut self, machine: usize, messages: Vec<FromMachine>) {
        if let Some(stream) = self.machines[machine].stream {
            for message in messages {
                self.network.send(Packet::Up(stream, message));
            }
        }
    }

    fn deliver(&mut self, packet: Packet) {
        match packet {
            Packet::Up(stream, message) => self.input(&Input::Message { stream, message }),
            Packet::UpEnded(stream) => self.input(&Input::StreamEnded { stream }),
            Packet::Down(stream, message) => {
                let Some(machine) = self
                    .machines
                    .iter()
                    .position(|machine| machine.stream == Some(stream))
                else {
                    return;
                };
                let answer = self.machines[machine].receive(message, &mut self.cluster);
                self.say(machine, answer);
            }
            Packet::DownEnded(stream) => {
                for machine in self
                    .machines
                    .iter_mut()
                    .filter(|machine| machine.stream == Some(stream))
                {
                    machine.stream = None;
                }
            }
        }
    }

    fn transfer(&mut self, index: usize) {
        if self.shell.is_down() {
            return;
        }
        let (machine, seen) = (&mut self.machines[index], &mut self.shell.seen);
        let mut said = machine.fetch(&mut self.cluster);
        seen.fetched += u64::from(!said.is_empty());
        if let Some(parcel) = machine.take_parcel() {
            let step = parcel.report.step;
            self.cluster.delivered.insert((parcel.generation, step.0));
            if self.shell.core.wants_checkpoint(parcel.generation, step) {
                seen.delivered += 1;
                self.cluster.disk.insert(step.0);
                said.push(machine.report_delivered(parcel));
            } else {
                seen.unwanted += 1;
            }
        }
        self.say(index, said);
    }

    fn verify(&mut self) {
        if let Some(report) = self.shell.verifying.pop() {
            self.input(&Input::CheckpointVerified(report));
        }
    }

    fn input(&mut self, input: &Input) {
        let now = Timestamp(self.now);
        self.shell.input(now, input, &mut self.network, &mut self.cluster);
        if self.shell.crashed {
            self.restart();
        }
    }

    fn set_disk(&mut self, disk: Disk) {
        let backlog = (disk == Disk::Not).then(|| Backlog {
            is_folder_gone: false,
            n_waiting: 1,
            n_lost: 0,
            reason: "no room".to_owned(),
        });
        self.shell.disk = disk;
        self.input(&Input::Backlog(backlog));
    }

    fn sync(&mut self) {
        let now = Timestamp(self.now);
        self.shell.sync(now, &mut self.network, &mut self.cluster);
        if self.shell.crashed {
            self.restart();
        }
    }

    fn restart(&mut self) {
        let streams: Vec<StreamId> = self
            .machines
            .iter()
            .filter_map(|machine| machine.stream)
            .collect();
        self.network.coordinator_crashed(streams.into_iter());
        self.start();
    }

    fn start(&mut self) {
        let now = Timestamp(self.now);
        self.shell.start(now, &mut self.network, &mut self.cluster);
    }
}
