//! What operators do beyond single commands: they wait for a stop, leave a run alone, and begin another on its workers.

use std::time::Duration;

use m2t_common::Step;
use m2t_common::protocol::operator_command::OperatorCommand;
use m2t_coordinator_core::Input;

use super::World;
use crate::machine::{DEVICES, Machine};
use crate::shell::{Disk, Shell};
use crate::trainer::Cluster;

/// Milliseconds within which a stop must end: two drains that time out, and the regroups after them.
const STOP_BOUND: u64 = 300_000;

impl World {
    pub(crate) fn finish_all_runs(&mut self) {
        self.heal_and_finish();
        if self.other.is_some() && !self.shell.is_broken() {
            self.switch_run();
            self.heal_and_finish();
        }
    }

    /// Returns a machine, and the run that its trainers belong to.
    pub(super) fn with_its_run(&mut self, index: usize) -> (&mut Machine, &mut Cluster) {
        let machine = &mut self.machines[index];
        match &mut self.other {
            Some((_, other)) if machine.run() == Some(other.storage.run) => (machine, other),
            _ => (machine, &mut self.cluster),
        }
    }

    pub(super) fn switch_run(&mut self) {
        let second = || {
            (
                Shell::new("second", &self.setting, self.mutation),
                Cluster::new("second", &self.setting),
            )
        };
        let (shell, cluster) = self.other.get_or_insert_with(second);
        cluster.now = self.cluster.now;
        std::mem::swap(shell, &mut self.shell);
        std::mem::swap(cluster, &mut self.cluster);

        self.restart();
    }

    pub(super) fn train_without_coordinator(&mut self, n_actions: u64) {
        for _ in 0..n_actions {
            for index in 0..self.machines.len() {
                let (machine, cluster) = self.with_its_run(index);
                for device in 0..DEVICES {
                    machine.work(device, cluster);
                }
            }
        }
        self.restart();
    }

    /// A run without a data set would take the checkpoint for a state that it was given.
    pub(super) fn copy_stray_checkpoint(&mut self) {
        if let Some((_, other)) = &self.other
            && self.shell.has_durable_generation()
        {
            self.cluster.storage.copy_newest_of(&other.storage);
        }
    }

    pub(super) fn set_deadline(&mut self, seconds: u64) {
        self.is_timed = true;
        self.ask(OperatorCommand::Deadline(Duration::from_secs(seconds)));
    }

    pub(super) fn check_states(&mut self) {
        if let Some(what) = self.cluster.other_schedule.take() {
            self.shell.fail("one_schedule", what);
        }
    }

    pub(super) fn power_off(&mut self, machine: usize) {
        self.powered_off.insert(machine);
        self.kill_daemon(machine);
    }

    pub(super) fn resume_from(&mut self, step: Step) {
        let steps = self.cluster.storage.undone.keys().copied().map(Step).collect();
        self.input(&Input::UndoneFound(steps));
        self.ask(OperatorCommand::ResumeFrom(step));
    }

    /// Repairs only the disks, for which a stop waits as long as it takes.
    pub(super) fn stop_and_wait(&mut self, way: u8) {
        self.shell.fuse = None;
        self.cluster.storage.full.clear();
        self.set_disk(Disk::AtOnce);
        match way % 3 {
            0 => self.input(&Input::Stop),
            1 => self.input(&Input::Interrupt),
            _ => self.ask(OperatorCommand::Stop),
        }

        let deadline = self.cluster.now + STOP_BOUND;
        for _ in 0..2_000 {
            if self.shell.is_down() {
                return;
            }
            if self.cluster.now > deadline {
                break;
            }
            self.round();
        }

        let status = self.shell.status();
        self.shell
            .fail("stop_ends", format!("{:?}: {}", status.phase, status.reason));
    }
}
