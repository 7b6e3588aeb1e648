//! Deliberate bugs in the handling of a mismatch.

use m2t_common::Step;
use m2t_common::machine_protocol::FromMachine;
use m2t_common::report::DeviceEvent;
use m2t_coordinator_core::{Effect, Input, JournalRecord};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VerificationBug {
    BlamesTheNeighbour,
    /// Takes the mismatch for one of the first step, so that no earlier step seems spoilt.
    DiscardsOnlyTheStep,
    ForgetsTheAcquittal,
}

impl VerificationBug {
    pub(super) fn tamper(self, effects: &mut [Effect]) {
        for effect in effects {
            match (self, effect) {
                (Self::BlamesTheNeighbour, Effect::Persist(JournalRecord::Mismatched(ruling))) => {
                    ruling
                        .faulty
                        .iter_mut()
                        .for_each(|faulty| faulty.device.machine = "sound".parse().unwrap());
                }
                (Self::ForgetsTheAcquittal, Effect::Persist(JournalRecord::Acquitted { device })) => {
                    device.machine = "nobody".parse().unwrap();
                }
                _ => {}
            }
        }
    }

    pub(super) fn distort(self, input: &mut Input) {
        if self == Self::DiscardsOnlyTheStep
            && let Input::Message { message, .. } = input
            && let FromMachine::DeviceEvent { event, .. } = message
            && let DeviceEvent::Mismatch(mismatch) = event
        {
            mismatch.step = Step(1);
        }
    }
}
