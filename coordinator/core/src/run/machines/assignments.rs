//! Assignments: what each machine is to do. Each message carries the whole assignment.
//!
//! Only the placement grows with the run. It never changes within a generation, so a stream whose daemon keeps it
//! gets it once.

use m2t_common::protocol::machine::{Assignment, StopRequest, ToMachine, Work};
use m2t_common::{MachineName, Placement};

use crate::input::StreamId;
use crate::run::phase::{GroupPhase, Phase, Survivors};
use crate::{Core, Effect};

impl Core {
    /// Sends a machine its work, unless the record of the newest generation is not durable yet. All machines get
    /// theirs once it is.
    pub(crate) fn assign(&mut self, name: &MachineName) {
        if self.journal.durability.has_generation()
            && let Some(stream) = self.stream_of(name)
        {
            let work = self.work_of(name, stream);
            self.send_work(name, stream, work);
        }
    }

    pub(crate) fn send_work(&mut self, name: &MachineName, stream: StreamId, work: Work) {
        // An idle machine ends its trainers.
        if work == Work::Idle {
            self.members.update(name, |machine| machine.idle.clear());
        }

        let generation = self.journal.generation;
        let message = ToMachine::Assign(Assignment { generation, work });
        self.out.push(Effect::Send { stream, message });
    }

    pub(crate) fn assign_all(&mut self) {
        for name in self.members.names() {
            self.assign(&name);
        }
    }

    fn work_of(&mut self, name: &MachineName, stream: StreamId) -> Work {
        let has_missed = self.members.has_missed(name, self.journal.generation);

        // The first arm that fits counts: the members of a generation that has ended must not be told to train.
        match &self.phase {
            &Phase::Generation(_, GroupPhase::Regrouping(Survivors { within, .. })) => {
                Work::Quiesce { within }
            }
            Phase::Generation(group, phase) if group.has_machine(name) && !has_missed => {
                let stop_request = match phase {
                    GroupPhase::Draining { stop_request, .. } => *stop_request,
                    _ => StopRequest::Continue,
                };
                let placement = if self.connections.streams.needs_placement(stream, group.generation) {
                    group.placement.clone()
                } else {
                    Placement::default()
                };

                let mut spec = group.to_spec(placement, stop_request);
                if self.fetching(group).next().is_some() {
                    spec.rendezvous = None;
                }
                Work::Train(spec)
            }
            Phase::Paused => Work::Idle,
            _ if self
                .members
                .get(name)
                .is_some_and(|machine| self.may_train(machine)) =>
            {
                Work::StandBy
            }
            _ => Work::Idle,
        }
    }
}
