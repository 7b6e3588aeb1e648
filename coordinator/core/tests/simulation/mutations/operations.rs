//! Deliberate bugs that show only after a rollback, with a second run or a deadline, or during a wait.

use m2t_common::protocol::machine::FromMachine;
use m2t_common::{Generation, Step};
use m2t_coordinator_core::{Effect, Input};

use crate::observed::Observed;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OperationBug {
    /// Takes every checkpoint on disk for one from before the last rollback.
    MisdatesCheckpoints,
    AdoptsAnyCheckpoint,
    TakesAnyTrainer,
    IgnoresInterruptions,
    /// Writes the recipe's rates to the metrics of a stretched run.
    ReportsPlannedRates,
}

impl OperationBug {
    pub(super) fn tamper(self, seen: &Observed, effects: &mut [Effect]) {
        for effect in effects {
            if let (Self::ReportsPlannedRates, Effect::WriteMetrics(line)) = (self, effect) {
                line.rates = seen.schedules.planned.at(Step(line.report.step.0 - 1));
            }
        }
    }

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
