//! Changes to attached machines: unable to train, leaving, refused, disconnected, lost.
//! `dataset` handles `Ready`.
//!
//! A machine whose stream ends has until the heartbeat timeout to reconnect, because its trainers continue
//! without the coordinator.

use m2t_common::protocol::machine::{RunOutcome, ToMachine};
use m2t_common::protocol::status::PhaseName;
use m2t_common::records::journal::RosterChange;
use m2t_common::{DeviceId, MachineName};

use crate::connections::Contact;
use crate::input::StreamId;
use crate::run::machine::MachineState;
use crate::run::machines::roster::Absence;
use crate::{Core, DrainReason, Effect, EndCause, JoinRefusal, LossCause, Notice, RunFailure};

impl Core {
    pub(crate) fn machine_cannot_train(&mut self, name: &MachineName, reason: String) {
        let state = MachineState::Unable {
            reason: reason.clone(),
        };
        if !self.members.set_state(name, state) {
            return;
        }

        // If no machine can train, the end of the run gives the reason.
        if self.refusal().is_none() {
            let machine = name.clone();
            self.notify(Notice::Unable { machine, reason });
        }
        self.assign(name);
    }

    /// Returns the failure of a run whose input every machine refuses. Machines that are too few to begin do
    /// not decide, because the others may be able to train. Neither do those that are left of a run that has
    /// trained, because its other machines may come back.
    pub(crate) fn refusal(&self) -> Option<RunFailure> {
        if self.progress.has_trained {
            return None;
        }

        let mut n_devices = 0;
        let mut first = None;
        for machine in self.members.machines() {
            let MachineState::Unable { reason } = &machine.state else {
                return None;
            };
            n_devices += machine.n_devices();
            first.get_or_insert(reason);
        }

        let n_to_judge = self.settings.n_to_judge();
        if let Some(unsuitable) = &self.unsuitable
            && unsuitable.is_final(n_to_judge, self.out.now)
        {
            let reason = unsuitable.problem.clone();
            return Some(RunFailure::Refused { reason });
        }

        let reason = first?.clone();
        (n_devices >= n_to_judge).then_some(RunFailure::Refused { reason })
    }

    pub(crate) fn leaving(&mut self, name: &MachineName) {
        if !self.members.set_state(name, MachineState::Leaving) {
            return self.assign(name);
        }

        self.notify(Notice::Leaving {
            machine: name.clone(),
        });

        let is_member = self.phase.has_machine(name);
        match self.phase.name() {
            PhaseName::Training if is_member => self.begin_drain(DrainReason::Leaving),
            PhaseName::Draining | PhaseName::Recovering if is_member => self.assign(name),
            PhaseName::Forming if is_member => {
                let machine = name.clone();
                self.end_generation(EndCause::MachineLeaves { machine });
            }
            // The regroup saves the machine's state first.
            PhaseName::Regrouping if self.is_needed_to_save(name) => self.assign(name),
            _ => self.release_machine(name),
        }
    }

    /// Dismisses every machine that is leaving, except one that has the only remaining state.
    pub(crate) fn release_leaving(&mut self) {
        for name in self.members.leaving().clone() {
            if !self.is_needed_to_save(&name) {
                self.release_machine(&name);
            }
        }
    }

    /// Whether a leaving machine has survivors, and no staying machine has any that can save the state as well.
    pub(crate) fn is_needed_to_save(&self, name: &MachineName) -> bool {
        let Some(survivors) = self.phase.survivors() else {
            return self.phase.needs_machine(name);
        };

        let stays = |device: &DeviceId| {
            let machine = self.members.get(&device.machine);
            machine.is_some_and(|machine| machine.state != MachineState::Leaving && machine.is_connected)
        };
        let can_save = |device: &&DeviceId| self.order_to_save(&device.machine) <= self.order_to_save(name);
        let has_any = survivors.keys().any(|device| device.machine == *name);
        has_any && !survivors.keys().filter(can_save).any(stays)
    }

    pub(crate) fn release_machine(&mut self, name: &MachineName) {
        let Some(contact) = self.remove_machine(name) else {
            return;
        };
        if let Some(stream) = contact.stream {
            self.out
                .send_final(stream, ToMachine::Dismiss(RunOutcome::Drained));
        }

        self.miss(name, contact.last_heard, Absence::Left);
        self.notify(Notice::Left {
            machine: name.clone(),
        });
    }

    pub(crate) fn refuse(&mut self, name: &MachineName, refusal: JoinRefusal) {
        let Some(contact) = self.remove_machine(name) else {
            return;
        };

        if self.journal.has_placed(name) {
            self.miss(
                name,
                contact.last_heard,
                Absence::Failed(format!("it was refused: {refusal}")),
            );
        } else {
            let machine = name.clone();
            self.change_roster(RosterChange::Removed { machine });
        }

        self.out.turn_away(name.clone(), contact.stream, refusal);
        if self.phase.needs_machine(name) {
            let machine = name.clone();
            self.end_generation(EndCause::MachineLeaves { machine });
        }
    }

    /// Marks a machine as disconnected. It may reconnect, and its trainers continue meanwhile.
    pub(crate) fn stream_ended(&mut self, stream: StreamId) {
        if let Some(machine) = self.connections.end(stream, self.out.now) {
            self.members.set_connected(&machine, false);
            self.phase.drop_survivors(|device| device.machine == machine);
            self.notify(Notice::Disconnected { machine });
        }
    }

    /// Removes a machine. Ends the generation if it needs that machine.
    pub(crate) fn lose_machine(&mut self, name: &MachineName, by: LossCause) {
        let Some(contact) = self.remove_machine(name) else {
            return;
        };
        if let Some(stream) = contact.stream {
            self.out.push(Effect::Close { stream });
        }

        // A daemon that was restarted is attaching right now.
        if by != LossCause::Restart {
            self.miss(name, contact.last_heard, Absence::Failed(by.to_string()));
        }
        self.notify(Notice::Lost {
            machine: name.clone(),
            by,
        });

        if !self.phase.members().any(|device| device.machine == *name) {
            return;
        }
        let until = self.out.now.after(self.settings.timeouts().step());
        self.regroup.lost.insert(name.clone(), until);

        let machine = name.clone();
        if self.phase.needs_machine(name) {
            self.end_generation(EndCause::MachineLost { machine, by });
        } else {
            self.announce_end(Some(EndCause::MachineLost { machine, by }));
        }
    }

    fn remove_machine(&mut self, name: &MachineName) -> Option<Contact> {
        self.members.remove(name)?;
        self.phase.drop_survivors(|device| device.machine == *name);
        self.connections.remove(name)
    }
}
