//! Deliberate bugs that show only after a rollback, with a second run or a deadline, or during a wait.

use m2t_common::protocol::machine::{FromMachine, ToMachine, Work};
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
    /// Lets a slow machine stand by, and asks the other for no more checkpoints than before.
    LeavesOneCopy,
}

impl OperationBug {
    pub(super) fn tamper(self, seen: &Observed, effects: &mut [Effect]) {
        for effect in effects {
            match (self, effect) {
                (Self::ReportsPlannedRates, Effect::WriteMetrics(line)) => {
                    line.rates = seen.schedules.planned.at(Step(line.report.step.0 - 1));
                }
                (
                    Self::LeavesOneCopy,
                    Effect::Send {
                        message: ToMachine::Assign(assignment),
                        ..
                    },
                ) => {
                    if let Work::Train(group) = &mut assignment.work {
                        group.is_left_alone = false;
                    }
                }
                _ => {}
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
