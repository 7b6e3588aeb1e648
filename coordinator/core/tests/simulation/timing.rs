//! What must hold of silent machines and of deadlines. These checks know the true time, and outlast a coordinator.
//!
//! | invariant | what must hold |
//! | --- | --- |
//! | `silent_lost` | a stream that is silent for the heartbeat timeout is closed, before the recipe and after it |
//! | `no_accident` | a deadline shortens the run only if there was a step at which it could be met |
//! | `time_used` | a fitted schedule fills much of the time that is left |
//! | `on_time` | a run takes few steps after its deadline |

use std::collections::{BTreeMap, BTreeSet};

use m2t_common::protocol::machine::FromMachine;
use m2t_common::records::ledger::Deadline;
use m2t_common::{Step, Timestamp};
use m2t_coordinator_core::{Effect, Input, JournalRecord, Notice, StreamId};

use crate::invariants::Violation;

/// Milliseconds of a step in a timed history. A slow one takes twice as long.
pub(crate) const STEP_TIME: u64 = 500;
const HEARTBEAT_TIMEOUT: u64 = 3_000;
/// Steps of one generation that measure the speed, or wind the run down.
const MOST_LATE_STEPS: u64 = 35;

#[derive(Debug, Default)]
pub(crate) struct Timing {
    /// Whether steps take [`STEP_TIME`].
    pub(crate) is_timed: bool,
    heard: BTreeMap<StreamId, Timestamp>,
    deadline: Option<Deadline>,
    /// The deadlines that could be met at some step, or when they were given to a group that had stepped.
    feasible: BTreeSet<Timestamp>,
    has_stepped: bool,
    n_late_steps: u64,
    /// The last step of the generation that is about to form.
    fitted: Option<Step>,
}

impl Timing {
    pub(crate) fn restart(&mut self, deadline: Option<Deadline>) {
        self.heard.clear();
        self.deadline = deadline;
        self.has_stepped = false;
    }

    pub(crate) fn check_streams(
        &mut self,
        now: Timestamp,
        input: &Input,
        effects: &[Effect],
    ) -> Result<(), Violation> {
        match input {
            Input::Message { stream, message }
                if matches!(message, FromMachine::Hello(_)) || self.heard.contains_key(stream) =>
            {
                self.heard.insert(*stream, now);
            }
            Input::StreamEnded { stream } => drop(self.heard.remove(stream)),
            _ => {}
        }
        for effect in effects {
            if let Effect::Close { stream } = effect {
                self.heard.remove(stream);
            }
        }

        let silent = self
            .heard
            .iter()
            .find(|(_, at)| at.0 + HEARTBEAT_TIMEOUT <= now.0);
        self.require("silent_lost", *input != Input::Tick || silent.is_none())
    }

    pub(crate) fn check_deadline(
        &mut self,
        time_of_day: Timestamp,
        effect: &Effect,
    ) -> Result<(), Violation> {
        match effect {
            Effect::Persist(JournalRecord::Deadline { deadline }) => self.deadline.clone_from(deadline),
            Effect::Persist(JournalRecord::DeadlineRemoved) => self.deadline = None,
            Effect::WriteMetrics(_) => self.has_stepped = true,
            _ => {}
        }
        let Some(at) = self
            .deadline
            .as_ref()
            .filter(|_| self.is_timed)
            .map(|deadline| deadline.at)
        else {
            return Ok(());
        };

        let n_possible = at.0.saturating_sub(time_of_day.0) / STEP_TIME;
        if self.has_stepped && n_possible >= 4 {
            self.feasible.insert(at);
        }

        match effect {
            Effect::WriteMetrics(_) => {
                self.n_late_steps = if time_of_day > at {
                    self.n_late_steps + 1
                } else {
                    0
                };
                self.require("on_time", self.n_late_steps <= MOST_LATE_STEPS)
            }
            Effect::Notify {
                notice: Notice::Retimed { last, .. },
                ..
            } => {
                self.fitted = Some(*last);
                self.require("no_accident", self.feasible.contains(&at))
            }
            Effect::Persist(JournalRecord::Generation { start_from, .. }) => {
                self.n_late_steps = 0;
                // Steps may be slow, and a machine that is lost is expected to halve the speed.
                let n_steps = self.fitted.take().map(|last| last.0 - start_from.step().0);
                self.require(
                    "time_used",
                    n_steps.is_none_or(|n_steps| 5 * n_steps + 30 >= n_possible),
                )
            }
            _ => Ok(()),
        }
    }

    fn require(&self, invariant: &'static str, holds: bool) -> Result<(), Violation> {
        if holds {
            return Ok(());
        }
        let what = format!("{self:?}");
        Err(Violation { invariant, what })
    }
}
