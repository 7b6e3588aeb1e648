//! Deliberate bugs that show only after a rollback, with a second run, or during a wait.

use m2t_common::Generation;
use m2t_common::protocol::machine::FromMachine;
use m2t_coordinator_core::Input;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OperationBug {
    /// Takes every checkpoint on disk for one from before the last rollback.
    MisdatesCheckpoints,
    AdoptsAnyCheckpoint,
    TakesAnyTrainer,
    IgnoresInterruptions,
}

impl OperationBug {
    pub(super) fn distort(self, input: &mut Input) {
        match (self, input) {
            (Self::MisdatesCheckpoints, Input::Started(disk)) => {
                for origin in disk.found.iter_mut().flat_map(|found| &mut found.origin) {
                    origin.generation = Generation(1);
                }
            }
            (Self::AdoptsAnyCheckpoint, Input::Started(disk)) => {
                for found in disk
                    .found
                    .iter_mut()
                    .filter(|found| found.report.state_digest == crate::storage::STRAY)
                {
                    found.origin = None;
                }
            }
            (
                Self::TakesAnyTrainer,
                Input::Message {
                    message: FromMachine::Hello(hello),
                    ..
                },
            ) => hello.run = None,
            (Self::IgnoresInterruptions, input @ Input::Interrupt) => *input = Input::Tick,
            _ => {}
        }
    }
}
