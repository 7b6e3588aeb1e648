//! Assignments: what each machine is to do. Each message carries the whole assignment.

use m2t_common::MachineName;
use m2t_common::machine_protocol::{Assignment, StopRequest, ToMachine, Work};

use crate::machine::Machine;
use crate::phase::{GroupPhase, Phase, Survivors};
use crate::{Core, Effect};

impl Core {
    /// Sends a machine its work, unless the record of the newest generation is not durable yet. All machines get
    /// theirs once it is.
    pub(crate) fn assign(&mut self, name: &MachineName) {
        if self.journal.durability.has_generation()
            && let Some(machine) = self.members.get(name)
            && let Some(stream) = machine.stream()
        {
            let (generation, work) = (self.journal.generation, self.work_of(machine));
            // An idle machine ends its trainers.
            if let (Work::Idle, Some(machine)) = (&work, self.members.get_mut(name)) {
                machine.idle.clear();
            }
            let message = ToMachine::Assign(Assignment { generation, work });
            self.out.push(Effect::Send { stream, message });
        }
    }

    pub(crate) fn assign_all(&mut self) {
        for name in self.members.names() {
            self.assign(&name);
        }
    }

    fn work_of(&self, machine: &Machine) -> Work {
        match &self.phase {
            &Phase::Generation(_, GroupPhase::Regrouping(Survivors { within, .. })) => {
                Work::Quiesce { within }
            }
            Phase::Generation(group, phase) if group.has_machine(machine.name()) => {
                let mut spec = group.to_spec(match phase {
                    GroupPhase::Draining { stop_request, .. } => *stop_request,
                    _ => StopRequest::Continue,
                });
                if !self.fetching(group).is_empty() {
                    spec.rendezvous = None;
                }
                Work::Train(spec)
            }
            Phase::Paused => Work::Idle,
            _ if self.may_train(machine) => Work::StandBy,
            _ => Work::Idle,
        }
    }
}
