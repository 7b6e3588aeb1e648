//! Deliberate bugs in the handling of a mismatch.

use m2t_common::Step;
use m2t_common::protocol::machine::FromMachine;
use m2t_common::protocol::report::DeviceEvent;
use m2t_common::records::journal::RulingKind;
use m2t_coordinator_core::{Effect, Input, JournalRecord};

use crate::observed::Observed;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VerificationBug {
    BlamesTheNeighbour,
    /// Takes the mismatch for one of the first step, so that no earlier step seems spoilt.
    DiscardsOnlyTheStep,
    ForgetsTheAcquittal,
    LetsOneMachineOutvoteAnother,
    UndoesTheWholeRun,
}

impl VerificationBug {
    pub(super) fn tamper(self, seen: &Observed, effects: &mut [Effect]) {
        for effect in effects {
            match (self, effect) {
                (Self::BlamesTheNeighbour, Effect::Persist(JournalRecord::Ruled(ruling))) => {
                    if let RulingKind::Fault { faulty, .. } = &mut ruling.kind {
                        faulty
                            .iter_mut()
                            .for_each(|faulty| faulty.device.machine = "sound".parse().unwrap());
                    }
                }
                (Self::UndoesTheWholeRun, Effect::UndoAfter { after })
                    if seen.on_disk() > *after
                        && !seen.suspects.is_asked
                        && seen.on_disk().0 > seen.suspects.verify_every =>
                {
                    *after = Step(0);
                }
                (Self::ForgetsTheAcquittal, Effect::Persist(JournalRecord::Acquitted { device })) => {
                    device.machine = "nobody".parse().unwrap();
                }
                _ => {}
            }
        }
    }

    pub(super) fn distort(self, input: &mut Input) {
        let Input::Message {
            message:
                FromMachine::DeviceEvent {
                    event: DeviceEvent::Mismatch(mismatch),
                    ..
                },
            ..
        } = input
        else {
            return;
        };

        match self {
            Self::DiscardsOnlyTheStep => mismatch.step = Step(1),
            Self::LetsOneMachineOutvoteAnother => {
                let winner = mismatch.undecided.first().map(|device| device.machine.clone());
                mismatch
                    .undecided
                    .retain(|device| Some(&device.machine) != winner.as_ref());
                mismatch.culprits.append(&mut mismatch.undecided);
            }
            _ => {}
        }
    }
}
