//! Deliberate bugs that show only when GPUs lose their network, or a trainer freezes.

use m2t_common::protocol::machine::FromMachine;
use m2t_common::protocol::report::DeviceEvent;
use m2t_coordinator_core::{Effect, Input, Notice};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GpuBug {
    /// Takes GPUs for CPUs, whose trainers it neither restarts nor suspects.
    TriesNoRemedy,
    /// Suspects machines before it has tried new trainers.
    SuspectsAtOnce,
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

    pub(super) fn tamper(self, effects: &mut [Effect]) {
        for effect in effects {
            if let (Self::SuspectsAtOnce, Effect::Notify { notice, .. }) = (self, effect)
                && *notice == Notice::TrainersRestart
            {
                *notice = Notice::TryingWithout { machines: Vec::new() };
            }
        }
    }
}
