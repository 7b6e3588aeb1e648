//! Deliberate bugs that show only when GPUs lose their network, or a trainer freezes.

use m2t_common::protocol::machine::{FromMachine, ToMachine, Work};
use m2t_common::protocol::report::DeviceEvent;
use m2t_coordinator_core::{Effect, Input};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GpuBug {
    /// Takes GPUs for CPUs, whose trainers it neither restarts nor suspects.
    TriesNoRemedy,
    /// Announces a restart of the trainers, but ends none.
    KeepsTheTrainers,
    /// Does not wait for a trainer whose abort waits for a frozen neighbour.
    OverlooksSlowAborts,
}

impl GpuBug {
    pub(super) fn distort(self, input: &mut Input) {
        let Input::Message { message, .. } = input else {
            return;
        };
        match (self, &mut *message) {
            (Self::TriesNoRemedy, FromMachine::Hello(hello)) => {
                for device in &mut hello.devices {
                    device.kind = "cpu".to_owned();
                }
            }
            (
                Self::OverlooksSlowAborts,
                FromMachine::DeviceEvent {
                    event: DeviceEvent::Aborting { .. },
                    ..
                },
            ) => *message = FromMachine::Heartbeat,
            _ => {}
        }
    }

    pub(super) fn tamper(self, effects: &mut Vec<Effect>) {
        let ends_trainers = |effect: &Effect| matches!(effect, Effect::Send { message: ToMachine::Assign(assignment), .. } if assignment.work == Work::Idle);
        effects.retain(|effect| self != Self::KeepsTheTrainers || !ends_trainers(effect));
    }
}
