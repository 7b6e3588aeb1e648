//! Which deadline a run has. `pacing` fits the length of the run to it.

use std::time::Duration;

use m2t_common::protocol::operator_command::{CommandAccepted, CommandRefused};
use m2t_common::records::journal::JournalState;
use m2t_common::records::ledger::Deadline;
use m2t_common::{Generation, Placement, Step, Timestamp};

use crate::pacing::Change;
use crate::{Core, JournalRecord, Notice, RunFailure};

/// The deadline of an option may still be refused, and `before` then applies again.
#[derive(Debug)]
pub(crate) struct Unchecked {
    before: Option<Deadline>,
}

/// Returns the deadline of the coordinator's options, unless the run has had it already.
pub(crate) fn new_deadline<'a>(journal: &JournalState, given: Option<&'a Deadline>) -> Option<&'a Deadline> {
    let given = given?;
    let Some(known) = &journal.deadline else {
        return Some(given);
    };

    let has_expired_unused = known.at <= given.set_at && journal.generation == Generation(0);
    (known.option != given.option || has_expired_unused).then_some(given)
}

impl Core {
    /// Journals the deadline of the coordinator's options, and announces the one that applies.
    pub(crate) fn begin_time_budget(&mut self) {
        if let Some(given) = new_deadline(&self.journal, self.settings.deadline.as_ref()).cloned() {
            let before = self.journal.deadline.clone();
            self.unchecked = Some(Unchecked { before });
            self.pacing.note(Change::DeadlineSet);
            self.persist(JournalRecord::Deadline {
                deadline: Some(given),
            });
        }

        let Some(deadline) = &self.journal.deadline else {
            return;
        };
        let left = deadline.at.since(self.wall_now());
        if !left.is_zero() {
            self.notify(Notice::Timed { left });
        } else if self.unchecked.is_none() {
            self.notify(Notice::PastDeadline);
        }
    }

    /// Whether the deadline of the coordinator's options is new, and has not passed its check.
    pub fn may_refuse_deadline(&self) -> bool {
        let is_unchecked = self.unchecked.is_some();
        // It is new to the journal before the first input, and again once it is refused.
        is_unchecked || new_deadline(&self.journal, self.settings.deadline.as_ref()).is_some()
    }

    pub(crate) fn validate_deadline(&self, within: Duration) -> Result<CommandAccepted, CommandRefused> {
        match self.pacing.time_needed(&self.deadline_in(within), &self.view()) {
            Some(needed) => Err(CommandRefused::TooLittleTime { needed }),
            None => Ok(CommandAccepted::Deadline { within }),
        }
    }

    pub(crate) fn deadline_in(&self, within: Duration) -> Deadline {
        let known = self.journal.deadline.as_ref();
        Deadline {
            at: self.wall_now().after(within),
            set_at: self.wall_now(),
            option: known.and_then(|known| known.option.clone()),
        }
    }

    pub(crate) fn deadline_changed(&mut self) {
        self.unchecked = None;
        self.pacing.note(Change::DeadlineSet);
    }

    pub(crate) fn accept_deadline(&mut self) {
        self.unchecked = None;
    }

    pub(crate) fn refuse_deadline(&mut self, needed: Duration) {
        let Some((Unchecked { before }, deadline)) = self.unchecked.take().zip(self.journal.deadline.clone())
        else {
            return;
        };

        let spent = self.wall_now().since(deadline.set_at);
        self.regroup.refusal = Some(RunFailure::TooLittleTime {
            given: deadline.at.since(deadline.set_at),
            needed: needed.saturating_add(spent),
        });
        self.regroup.stopping = true;
        self.persist(JournalRecord::Deadline { deadline: before });
    }

    /// Returns the last step for a generation that is about to form, if it differs from that of the steps before `start`.
    pub(crate) fn retime(&mut self, placement: &Placement, start: Step) -> Option<Step> {
        let length = self.pace(|pacing, run| pacing.length_for(placement, start, run))?;
        if let Some(notice) = length.notice {
            self.notify(notice);
        }
        Some(length.last)
    }

    /// Makes the plan follow the journal's stretches.
    pub(crate) fn follow_stretches(&mut self) {
        if let Some(plan) = &mut self.progress.plan {
            *plan = plan.stretched(&self.journal.stretches);
        }
    }

    fn wall_now(&self) -> Timestamp {
        self.out.wall_time(self.out.now)
    }
}
