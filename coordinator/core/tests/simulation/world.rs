//! The simulated world: coordinator, machines, network, disk and clock.

mod gpus;
mod neglect;
mod operations;
mod time;
mod transfers;

use std::collections::BTreeSet;

use m2t_common::protocol::machine::{FromMachine, RunOutcome, ToMachine};
use m2t_common::protocol::manifest::CheckpointName;
use m2t_common::protocol::operator_command::OperatorCommand;
use m2t_common::protocol::status::{MachineActivity, PhaseName};
use m2t_common::{DeviceId, Step, Timestamp};
use m2t_coordinator_core::{Backlog, Input, RequestId, StreamId};

use crate::action::Action;
use crate::history::Setting;
use crate::invariants::Violation;
use crate::machine::{DEVICES, Machine};
use crate::mutations::Mutation;
use crate::network::{Network, Packet};
use crate::seen::Seen;
use crate::shell::{Disk, Shell};
use crate::storage::checkpoint;
use crate::timing::STEP_TIME;
use crate::trainer::Cluster;

#[derive(Debug)]
pub(crate) struct World {
    shell: Shell,
    machines: Vec<Machine>,
    network: Network,
    cluster: Cluster,
    /// The run without a coordinator, once there are two. Machines train it until the other's coordinator welcomes them.
    other: Option<(Shell, Cluster)>,
    setting: Setting,
    mutation: Option<Mutation>,
    powered_off: BTreeSet<usize>,
    /// Whether steps take time, without which a run with a deadline would never end.
    is_timed: bool,
    /// Milliseconds of a round in which something happens, if steps take time.
    round_time: u64,
    next_stream: u64,
    next_ticket: u64,
}

impl World {
    pub(crate) fn new(setting: &Setting, mutation: Option<Mutation>) -> Self {
        let mut world = Self {
            shell: Shell::new("first", setting, mutation),
            machines: (0..setting.n_machines)
                .map(|i| Machine::new(i, setting))
                .collect(),
            network: Network::default(),
            cluster: Cluster::new("first", setting),
            other: None,
            setting: setting.clone(),
            mutation,
            powered_off: BTreeSet::new(),
            is_timed: setting.time.is_some(),
            round_time: if setting.time.is_some() { STEP_TIME } else { 100 },
            next_stream: 0,
            next_ticket: 0,
        };
        world.start();
        world
    }

    pub(crate) fn end(self) -> Result<Seen, Vec<Violation>> {
        if self.shell.is_broken() {
            Err(self.shell.broken)
        } else {
            let done = self.cluster.n_done;
            let mut seen = Seen {
                done,
                slow_aborts: self.cluster.n_slow_aborts,
                ..self.shell.seen
            };
            if let Some((other, _)) = &self.other {
                seen.add(other.seen);
            }
            Ok(seen)
        }
    }

    pub(crate) fn act(&mut self, action: Action) {
        if self.shell.is_broken() {
            return;
        }

        self.carry_out(action);
        self.check_states();
        if self
            .shell
            .ended
            .is_some_and(|outcome| outcome != RunOutcome::Finished)
        {
            self.restart();
        }
    }

    fn carry_out(&mut self, action: Action) {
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
                let (machine, cluster) = self.with_its_run(pick(index));
                let news = machine.work(usize::from(index) / n, cluster);
                self.say(pick(index), news);
            }
            Action::Heartbeat(index) => self.say(pick(index), vec![FromMachine::Heartbeat]),
            Action::Attach(index) => {
                self.powered_off.remove(&pick(index));
                self.attach(pick(index));
            }
            Action::BreakStream(index) => {
                if let Some(stream) = self.machines[pick(index)].stream {
                    self.network.break_stream(stream);
                }
            }
            Action::KillTrainer(index) => {
                let (machine, cluster) = self.with_its_run(pick(index));
                let news = machine.kill_trainer(usize::from(index) / n, cluster);
                self.say(pick(index), news);
            }
            Action::KillDaemon(index) => self.kill_daemon(pick(index)),
            Action::Leave(index) => self.say(pick(index), vec![FromMachine::Leaving]),
            Action::ToggleLink(index) => self.toggle_link([index, index / n as u8].map(pick)),
            Action::ToggleData(index) => {
                toggle(&mut self.cluster.without_data, device_of(&self.machines, index));
            }
            Action::ToggleRoom(index) => self.cluster.storage.toggle_room(&self.machines[pick(index)].name),
            Action::DamageCheckpoints(n_checkpoints) => self.cluster.storage.damage(n_checkpoints),
            Action::DamageSpool(index) => self
                .cluster
                .storage
                .damage_spool(&self.machines[pick(index)].name),
            Action::ReplaceObjects(version) => self.cluster.storage.etags = version.to_string(),
            Action::GoWrong(index) => self
                .shell
                .break_device(&device_of(&self.machines, index), &mut self.cluster),
            Action::MachineGoesWrong(index) => {
                for device in 0..DEVICES {
                    self.shell
                        .break_device(&self.machines[pick(index)].device(device), &mut self.cluster);
                }
            }
            Action::ToggleCollapse => self.cluster.is_collapsed ^= true,
            Action::ToggleDivergence => self.cluster.is_diverged ^= true,
            Action::ResumeFrom(step) => self.resume_from(Step(step)),
            Action::Elastic => self.ask(OperatorCommand::Elastic),
            Action::Deadline(seconds) => self.set_deadline(seconds),
            Action::RemoveDeadline => self.ask(OperatorCommand::RemoveDeadline),
            Action::Stall(seconds) => self.stall(seconds),
            Action::MoveClock(seconds) => self.move_clock(seconds),
            Action::TogglePace => self.round_time = 3 * STEP_TIME - self.round_time,
            Action::Requeue(seconds) => self.requeue(seconds),
            Action::Extend => self.extend(),
            Action::CutPower(index) => self.cut_power(pick(index)),
            Action::ToggleSpeed(index) => toggle(&mut self.cluster.slow, device_of(&self.machines, index)),
            Action::ShrinkMemory(index) => drop(self.cluster.small.insert(device_of(&self.machines, index))),
            Action::Begin => self.ask(OperatorCommand::Begin),
            Action::Dismiss(index) => {
                self.ask(OperatorCommand::Dismiss(self.machines[pick(index)].name.clone()));
            }
            Action::PowerOff(index) => self.power_off(pick(index)),
            Action::StopAndWait(way) => self.stop_and_wait(way),
            Action::CoordinatorAway(n_actions) => self.train_without_coordinator(n_actions),
            Action::SwitchRun => self.switch_run(),
            Action::StrayCheckpoint => self.copy_stray_checkpoint(),
            Action::DeleteUndone => self.cluster.storage.undone.clear(),
            Action::Round => self.round(),
            Action::Verify => self.verify(),
            Action::Transfer(index) => self.transfer(pick(index)),
            Action::Advance(milliseconds) => {
                self.cluster.now += milliseconds;
                self.input(&Input::Tick);
            }
            Action::CrashCoordinator(after) => self.shell.fuse = Some(after),
            Action::StopCoordinator => self.input(&Input::Stop),
            Action::Order(choice) => self.order(choice, pick(choice)),
            Action::Disk(disk) => self.set_disk(disk),
            Action::Sync => self.sync(),
            Action::Neglect(trouble) => self.neglect(trouble),
            Action::Inject(fault) => self.inject(fault),
            Action::Survive(fault) => self.survive(fault),
            Action::FinishWithout(dead) => self.finish_without(dead),
            Action::Wait(seconds) => self.wait(seconds),
            Action::LoseWriter(n_rounds) => self.lose_writer(n_rounds),
        }
    }

    fn toggle_link(&mut self, machines: [usize; 2]) {
        let [from, to] = machines.map(|machine| self.machines[machine].name.clone());
        if from != to && !self.cluster.cut.remove(&(from.clone(), to.clone())) {
            self.cluster.cut.insert((from, to));
        }
    }

    /// Repairs all faults but one full disk, and starts everything that is down. The run must then finish.
    fn heal_and_finish(&mut self) {
        self.powered_off.clear();
        self.shell.fuse = None;
        self.cluster.without_data.clear();
        self.cluster.is_diverged = false;
        self.set_disk(Disk::AtOnce);
        self.cluster.cut.clear();
        self.repair_rdma();
        let full = &mut self.cluster.storage.full;
        *full = full.pop_first().into_iter().collect();
        for _ in 0..2_000 {
            if self.shell.is_broken() {
                return;
            }
            match self.shell.ended {
                Some(RunOutcome::Finished) => {
                    self.check_states();
                    return self.shell.over(&self.cluster);
                }
                Some(_) => {
                    self.shell.accept_collapse();
                    self.restart();
                }
                None => self.resume(),
            }
            self.restore_objects();
            for machine in 0..self.machines.len() {
                self.ask(OperatorCommand::Readmit(self.machines[machine].name.clone()));
            }
            self.round();
        }
        let what = format!("{:#?}\n{:#?}", self.shell.status(), self.machines);
        self.shell.fail("progress", what);
    }

    /// Accepts the steps in doubt if the run cannot repeat them unasked.
    fn resume(&mut self) {
        self.ask(OperatorCommand::Resume);

        let status = self.shell.status();
        if status.phase == PhaseName::Paused {
            let newest = status.checkpoint.map_or(Step(0), |report| report.step);
            self.ask(OperatorCommand::ResumeFrom(newest));
        }
    }

    /// Puts the run's versions back into the bucket, and starts the daemons again that have listed others.
    fn restore_objects(&mut self) {
        if let Some(versions) = self.shell.core.run_ledger().versions.pop() {
            self.cluster.storage.etags = versions.etags;
        }
        for shown in self.shell.status().machines {
            let machine = self
                .machines
                .iter()
                .position(|machine| machine.name == shown.name);
            if shown.activity == MachineActivity::CannotTrain {
                self.kill_daemon(machine.unwrap());
            }
        }
    }

    fn kill_daemon(&mut self, machine: usize) {
        let (machine, cluster) = self.with_its_run(machine);
        if let Some(stream) = machine.kill(cluster) {
            self.network.break_stream(stream);
        }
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
                let (own, cluster) = self.with_its_run(machine);
                let news = own.work(device, cluster);
                idle &= news.is_empty();
                self.say(machine, news);
            }
            self.transfer(machine);
        }
        while !self.shell.verifying.is_empty() || self.shell.is_importing || self.shell.restoring.is_some() {
            self.verify();
        }
        self.sync();
        idle &= self.network.is_empty();
        self.deliver_all();
        if idle || self.is_timed {
            self.cluster.now += if idle { 500 } else { self.round_time };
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
        if !self.powered_off.contains(&machine)
            && let Some(hello) = self.machines[machine].attach(stream)
        {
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
                let run = self.cluster.storage.run;
                let (own, cluster) = self.with_its_run(machine);
                match &message {
                    _ if cluster.storage.run == run => {}
                    ToMachine::Welcome(_) | ToMachine::Refuse { .. } | ToMachine::Dismiss(_) => {
                        own.forget_run(cluster);
                    }
                    // On a real stream, nothing overtakes the welcome.
                    _ => return,
                }

                if matches!(message, ToMachine::Welcome(_)) {
                    self.deliver_leftover(machine);
                }
                let answer = self.machines[machine].receive(message, &mut self.cluster);
                self.shell.note_starts(&mut self.cluster);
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

    fn verify(&mut self) {
        if let Some(report) = self.shell.verifying.pop() {
            let verdict = self.cluster.storage.verify(report);
            if let Input::CheckpointVerified(report) = &verdict {
                self.read_measures(&report.name);
            }
            self.input(&verdict);
        } else if std::mem::take(&mut self.shell.is_importing) {
            self.cluster.storage.store(&checkpoint(0), None);
            self.input(&Input::WeightsImported(Ok(checkpoint(0))));
        } else {
            self.restore_undone();
        }
    }

    /// A checkpoint has the measures of all its steps, also of those whose reports were lost.
    fn read_measures(&mut self, name: &CheckpointName) {
        let measures = self.cluster.measures_up_to(name.step());
        if !measures.is_empty() {
            let is_new = |step| !self.shell.measures.contains_key(step);
            self.shell.seen.measures_rescued += u64::from(measures.keys().any(is_new));
            self.shell.measures.extend(measures.clone());
            let name = name.clone();
            self.input(&Input::CheckpointMeasures { name, measures });
        }
    }

    /// The model's disk changes together with the answer that lets the journal follow it, so the measures go first.
    fn restore_undone(&mut self) {
        if let Some((_, checkpoints)) = &self.shell.restoring
            && let Some(last) = checkpoints.last()
            && self.cluster.storage.can_restore(checkpoints)
        {
            self.input(&Input::MeasuresRead(self.shell.measures_up_to(last.step)));
        }

        if let Some((after, checkpoints)) = self.shell.restoring.take() {
            let restored = self.cluster.storage.restore(after, &checkpoints);
            self.input(&Input::Restored(restored.map(|()| Vec::new())));
        }
    }

    fn input(&mut self, input: &Input) {
        let now = Timestamp(self.cluster.now);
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
        let now = Timestamp(self.cluster.now);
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
        let now = Timestamp(self.cluster.now);
        self.shell.start(now, &mut self.network, &mut self.cluster);
    }
}

fn device_of(machines: &[Machine], index: u8) -> DeviceId {
    let index = usize::from(index);
    machines[index % machines.len()].device(index / machines.len())
}

fn toggle(devices: &mut BTreeSet<DeviceId>, device: DeviceId) {
    if !devices.remove(&device) {
        devices.insert(device);
    }
}
