//! Trainers in no group. They wait on standby, or they failed and their daemon restarts them.
//!
//! Each device has a restart budget. A machine that exceeds it is set aside until an operator readmits it,
//! because repeated failures would cost the others a regroup each time. GPUs fail one by one, so a GPU goes into
//! quarantine alone while its machine has others.

use m2t_common::{DeviceId, Generation, MachineName};

use crate::run::machine::{IdleTrainer, Machine};
use crate::{Core, EndCause, JournalRecord, Notice, RunFailure};

impl Core {
    /// Handles a trainer that is running and in no group.
    pub(crate) fn trainer_on_standby(&mut self, device: &DeviceId) {
        // A trainer that answers a request to quiesce in this way has no complete state.
        self.phase.drop_survivor(device);
        self.members
            .set_idle(device, IdleTrainer::Standby { state: None });
    }

    /// Handles the failure of a trainer outside the current generation. If its generation has just ended, the
    /// late report may name the cause.
    pub(crate) fn idle_trainer_failed(&mut self, device: &DeviceId, generation: Generation, reason: String) {
        self.phase.drop_survivor(device);
        let is_news = self.members.set_idle(device, IdleTrainer::Failed);
        self.judge_failure(device, generation, &reason);

        let device = device.clone();
        if self.phase.has_member(&device) {
            let cause = EndCause::TrainerFailed {
                device: device.clone(),
                reason: reason.clone(),
            };
            if !self.announce_end(Some(cause)) {
                self.notify(Notice::AlsoFailed {
                    generation,
                    device,
                    reason,
                });
            }
        } else if is_news {
            self.notify(Notice::StandByFailed { device, reason });
        }
    }

    /// Counts a failure against the restart budget of the device. Sets the machine aside if it
    /// exceeds the budget.
    pub(crate) fn count_failure(&mut self, device: &DeviceId, reason: &str) {
        let run = &self.settings.recipe.run;
        let n = self
            .members
            .count_failure(device, run.restart_window, self.out.now);
        if n > run.restarts as usize {
            let within = run.restart_window.as_secs();
            let reason = format!(
                "the trainer of device {device} failed {n} times within {within} s; last failure: {reason}"
            );
            self.set_aside(device, reason);
        }
    }

    /// Stops using a device: a GPU alone while its machine has others, or else the whole machine.
    pub(crate) fn set_aside(&mut self, device: &DeviceId, reason: String) {
        let Some(machine) = self.members.get(&device.machine) else {
            return;
        };
        if machine.quarantined.contains_key(&device.index)
            || self.journal.set_aside.contains_key(&device.machine)
        {
            return;
        }

        if machine.hello.has_gpus() && machine.devices().count() > 1 {
            let quarantine = |machine: &mut Machine| machine.quarantined.insert(device.index, reason.clone());
            self.members.update(&device.machine, quarantine);
            let device = device.clone();
            return self.notify(Notice::Quarantined { device, reason });
        }

        let machine = device.machine.clone();
        self.persist(JournalRecord::SetAside {
            machine: machine.clone(),
            reason: reason.clone(),
        });
        self.notify(Notice::SetAside { machine, reason });
        self.assign(&device.machine);
    }

    /// Gives a machine that an operator readmitted its whole budget again.
    pub(crate) fn readmit(&mut self, machine: &MachineName) {
        self.members.forget_failures(machine);
        self.regroup.connect_failures.forget(machine);
        self.readmit_suspect(machine);
        self.assign(machine);
    }

    /// Counts the attached devices that are in quarantine, or whose machine is set aside.
    pub(crate) fn n_set_aside(&self) -> usize {
        let of_machine = |machine: &Machine| match self.journal.set_aside.contains_key(machine.name()) {
            true => machine.n_devices(),
            false => machine.quarantined.len(),
        };
        self.members.machines().map(of_machine).sum()
    }

    /// Returns a failure if every machine that could train is set aside.
    pub(crate) fn all_set_aside(&self) -> Option<RunFailure> {
        let mut reason = None;
        for machine in self.members.with_data() {
            reason = Some(self.journal.set_aside.get(machine.name())?.clone());
        }
        reason.map(|reason| RunFailure::AllSetAside { reason })
    }
}
