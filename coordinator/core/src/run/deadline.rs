//! Which deadline a run has. `pacing` fits the length of the run to it.
//!
//! ```text
//!  --time, --until or m2t deadline ──► unchecked ── a measurement shows that it can be met ──► checked
//!                                          └─────── or that it is too near ──► the deadline before it, if any
//! ```
//! Each of these states is journalled, and only a checked deadline shortens a run.

use std::time::Duration;

use m2t_common::protocol::operator_command::{CommandAccepted, CommandRefused};
use m2t_common::protocol::status::PhaseName;
use m2t_common::recipe::schedule::Stretch;
use m2t_common::records::journal::JournalState;
use m2t_common::records::ledger::{Deadline, Unchecked};
use m2t_common::{Placement, Step, Timestamp};

use crate::pacing::Change;
use crate::{Core, JournalRecord, Notice, Rare, RunFailure};

/// Returns the deadline of the coordinator's options, unless the run has had it already.
pub(crate) fn new_deadline<'a>(journal: &JournalState, given: Option<&'a Deadline>) -> Option<&'a Deadline> {
    let given = given?;
    let Some(known) = &journal.deadline else {
        return (journal.removed_option != given.option).then_some(given);
    };

    let first_step = journal
        .extended
        .last()
        .copied()
        .unwrap_or(journal.ledger.imported());
    let is_unused = known.is_unchecked_option() || journal.ledger.end() <= first_step;
    (known.option != given.option || (is_unused && known.at <= given.set_at)).then_some(given)
}

impl Core {
    /// Journals the deadline of the coordinator's options, and announces the one that applies.
    pub(crate) fn begin_time_budget(&mut self) {
        if let Some(given) = new_deadline(&self.journal, self.settings.deadline.as_ref()).cloned() {
            self.take_option(given);
        }

        let Some(deadline) = &self.journal.deadline else {
            return;
        };
        let left = self.view().time_until(deadline);
        if !left.is_zero() {
            self.notify(Notice::Timed { left });
        } else if deadline.unchecked.is_none() {
            self.notify(Notice::PastDeadline);
        }
    }

    fn take_option(&mut self, given: Deadline) {
        if self
            .journal
            .deadline
            .as_ref()
            .is_some_and(|known| known.option == given.option)
        {
            self.out.marks.set(Rare::TimeGivenAgain);
        }
        self.set_deadline(Some(self.as_unchecked(given, false)));
    }

    /// A new deadline supersedes those that are still unchecked, except that a refused command returns to an option.
    fn as_unchecked(&self, deadline: Deadline, is_command: bool) -> Deadline {
        let mut before = self.journal.deadline.as_ref();
        while let Some(unchecked) = before.and_then(|before| before.unchecked.as_ref())
            && (unchecked.is_command || !is_command)
        {
            before = unchecked.before.as_ref();
        }

        let before = before.cloned();
        Deadline {
            unchecked: Some(Box::new(Unchecked { is_command, before })),
            ..deadline
        }
    }

    /// Whether the deadline of the coordinator's options has not passed its check.
    pub fn may_refuse_deadline(&self) -> bool {
        // It is new to the journal before the first input, and again once it is refused.
        self.unchecked_option().is_some()
            || new_deadline(&self.journal, self.settings.deadline.as_ref()).is_some()
    }

    /// Returns the deadline of this coordinator's options, if the journal has the same option unchecked.
    fn unchecked_option(&self) -> Option<&Deadline> {
        let known = self
            .journal
            .deadline
            .as_ref()
            .filter(|known| known.is_unchecked_option())?;
        self.settings
            .deadline
            .as_ref()
            .filter(|given| given.option == known.option)
    }

    pub(crate) fn validate_deadline(&self, within: Duration) -> Result<CommandAccepted, CommandRefused> {
        match self.pacing.time_needed(&self.deadline_in(within), &self.view()) {
            Some(needed) => Err(CommandRefused::TooLittleTime { needed }),
            None => Ok(CommandAccepted::Deadline { within }),
        }
    }

    /// Returns the deadline of a command. If a group trains at a measured speed, its validation is its check.
    pub(crate) fn deadline_in(&self, within: Duration) -> Deadline {
        let known = self.journal.deadline.as_ref();
        let option = known.map_or(&self.journal.removed_option, |known| &known.option);
        let now = self.time_of_day();
        let deadline = Deadline::new(now, now.after(within), option.clone());

        if self.phase.name() == PhaseName::Training && self.pacing.history().longest_of_enough().is_some() {
            return deadline;
        }
        self.as_unchecked(deadline, true)
    }

    pub(crate) fn accept_deadline(&mut self) {
        let known = self.journal.deadline.clone();
        self.set_deadline(known.map(|known| Deadline {
            unchecked: None,
            ..known
        }));
    }

    /// Ends the run if the deadline came from this coordinator's options. Otherwise nobody waits for an answer, and the run goes on.
    pub(crate) fn refuse_deadline(&mut self, needed: Duration) {
        let Some(refused) = self.journal.deadline.clone() else {
            return;
        };

        match self.unchecked_option().cloned() {
            // An earlier start has let the time pass without training.
            Some(given) if given.at > refused.at => return self.take_option(given),
            Some(_) => {
                let spent = self.time_of_day().since(refused.set_at);
                self.regroup.refusal = Some(RunFailure::TooLittleTime {
                    given: refused.given(),
                    needed: needed.saturating_add(spent),
                });
                self.regroup.stopping = true;
                self.out.marks.set(Rare::OptionRefused);
            }
            None => {
                self.notify(Notice::DeadlineRefused { needed });
                self.out.marks.set(Rare::CommandRefusedLate);
            }
        }

        self.set_deadline(refused.unchecked.and_then(|unchecked| unchecked.before));
        self.pacing.note(Change::DeadlineSet);
    }

    /// Returns the stretch for a generation that is about to form, if it needs another length than the steps before `start`.
    pub(crate) fn retime(&mut self, placement: &Placement, start: Step) -> Option<Stretch> {
        let length = self.pace(|pacing, run| pacing.length_for(placement, start, run))?;
        if let Some(notice) = length.notice {
            self.notify(notice);
        }

        if length.is_cut_short
            && let Some(known) = self.journal.deadline.clone()
            && known.cut_short_at.is_none_or(|at| at > start)
        {
            self.set_deadline(Some(Deadline {
                cut_short_at: Some(start),
                ..known
            }));
            self.out.marks.set(Rare::CutShort);
        }
        Some(length.stretch)
    }

    /// Makes the plan follow the journal's stretches.
    pub(crate) fn follow_stretches(&mut self) {
        if let Some(plan) = &mut self.progress.plan {
            *plan = plan.stretched(&self.journal.stretches);
        }
    }

    fn set_deadline(&mut self, deadline: Option<Deadline>) {
        self.persist(JournalRecord::Deadline { deadline });
    }

    fn time_of_day(&self) -> Timestamp {
        self.out.time_of_day(self.out.now)
    }
}
