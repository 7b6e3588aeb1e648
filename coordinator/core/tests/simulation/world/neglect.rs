//! Lasting trouble that nobody attends to. The run must take a step or free its machines within a bound.

use m2t_common::protocol::machine::FromMachine;
use m2t_common::protocol::operator_command::OperatorCommand;
use m2t_coordinator_core::Input;

use super::World;
use crate::action::Trouble;
use crate::shell::Disk;

/// Milliseconds for what precedes `run.pause_limit` and what follows it: attempts that fail, and saving the state.
const ATTEMPTS: u64 = 600_000;
/// Milliseconds that pass between two rounds. Machines must not count as lost.
const LEAP: u64 = 2_000;

impl World {
    /// Repairs only the disks, for which a run waits as long as it takes, and ends a pause that an operator asked for.
    pub(super) fn neglect(&mut self, trouble: Trouble) {
        self.shell.fuse = None;
        self.powered_off.clear();
        self.cluster.storage.full.clear();
        self.set_disk(Disk::AtOnce);
        self.ask(OperatorCommand::Resume);

        let mut bound = ATTEMPTS + 1_000 * self.setting.pause_limit;
        match trouble {
            Trouble::NoGroupForms => {
                self.cluster.cannot_connect = true;
                let news = self.machines[0].kill_trainer(0, &mut self.cluster);
                self.say(0, news);
            }
            Trouble::NoData => self.take_data_away(),
            Trouble::OneMachineLeft => (1..self.machines.len()).for_each(|machine| self.power_off(machine)),
        }
        if !self.cluster.without_data.is_empty() {
            bound += self.shell.data_wait().as_millis() as u64;
        }

        self.wait_unattended(bound);
        self.cluster.cannot_connect = false;
        self.cluster.without_data.clear();
        self.powered_off.clear();
    }

    fn wait_unattended(&mut self, bound: u64) {
        let (mut n_steps, mut since) = (self.shell.seen.steps, self.cluster.now);
        while !self.shell.is_down() {
            if self.shell.seen.steps > n_steps {
                (n_steps, since) = (self.shell.seen.steps, self.cluster.now);
            }
            if self.cluster.now > since + bound {
                let status = self.shell.status();
                let what = format!("{:?}: {}", status.phase, status.reason);
                return self.shell.fail("idle_bounded", what);
            }

            self.leap();
        }
    }

    pub(super) fn leap(&mut self) {
        self.round();
        self.cluster.now += LEAP;
        for machine in 0..self.machines.len() {
            self.say(machine, vec![FromMachine::Heartbeat]);
        }
        self.deliver_all();
        self.input(&Input::Tick);
    }
}
