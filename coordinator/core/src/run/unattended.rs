//! What a run does when it goes wrong and nobody watches: it names its last healthy checkpoint, and it can end, so that its
//! machines are free.
//!
//! ```text
//!  a fault ──► paused ── run.pause_limit ──┐
//!                 └── m2t resume or pause  ├──► the state is saved ──► RunFailure::Halted
//!  a collapse ── run.on_collapse = "fail" ─┘
//! ```
//! The clock of a pause is not journalled. Each coordinator waits for the whole limit, so that an operator who starts one has
//! the time to decide.

use m2t_common::protocol::manifest::CheckpointName;
use m2t_common::protocol::status::{PauseCause, PhaseName};
use m2t_common::recipe::OnCollapse;
use m2t_common::{Step, Timestamp, span};

use crate::{Core, HaltCause, JournalRecord, Notice, RunFailure};

#[derive(Debug, Default)]
pub(crate) struct Unattended {
    /// When the run came to rest in a pause of its own.
    pub(crate) paused_at: Option<Timestamp>,
    /// Why the run ends once its state is saved.
    halt: Option<HaltCause>,
}

impl Core {
    /// Begins to end a run whose pause has lasted too long, or that must not train on after a collapse.
    pub(crate) fn settle_halt(&mut self) {
        if self.unattended.halt.is_some() || self.phase.outcome().is_some() {
            return;
        }

        let run = &self.settings.recipe.run;
        let is_overdue = self.pause_deadline().is_some_and(|at| at <= self.out.now);
        let cause = match self.journal.paused_by {
            Some(cause) if is_overdue => HaltCause::Paused {
                cause,
                limit: run.pause_limit,
            },
            _ if run.on_collapse == OnCollapse::Fail && self.evaluations.is_collapse_told => {
                HaltCause::Collapsed
            }
            _ => return,
        };

        self.unattended.halt = Some(cause);
        self.regroup.stopping = true;
        self.stop();
    }

    /// Returns when a pause ends the run; `None` if it can last for ever.
    pub(crate) fn pause_deadline(&self) -> Option<Timestamp> {
        let is_ending = self.unattended.halt.is_some() || self.phase.outcome().is_some();
        let since = self.unattended.paused_at.filter(|_| !is_ending)?;
        self.is_pause_limited()
            .then(|| since.after(self.settings.recipe.run.pause_limit))
    }

    pub(crate) fn is_pause_limited(&self) -> bool {
        self.journal.paused_by.is_some() && !self.settings.recipe.run.pause_limit.is_zero()
    }

    /// Returns a clause on how a pause ends without an operator; empty if an operator asked for it.
    pub(crate) fn end_of_pause(&self) -> String {
        match self.pause_deadline() {
            Some(at) => format!(
                "; otherwise the run ends in {} (run.pause_limit), unless m2t pause holds it",
                span(at.since(self.out.now))
            ),
            None if self.journal.paused_by.is_some() => {
                "; hint: with --set run.pause_limit=10m, such a pause ends the run and frees its machines"
                    .to_owned()
            }
            None => String::new(),
        }
    }

    /// Returns the failure of a halted run whose state is saved. The next start repeats what failed instead of pausing at
    /// once, unless an operator must choose the steps that count.
    pub(crate) fn conclude_halt(&mut self) -> Option<RunFailure> {
        let cause = self.unattended.halt?;
        if self
            .journal
            .paused_by
            .is_some_and(|cause| cause != PauseCause::NoMajority)
        {
            self.persist(JournalRecord::Resumed);
        }

        let advice = match cause {
            HaltCause::Paused {
                cause: PauseCause::NoMajority,
                ..
            } => format!(
                "hint: start it again, and decide while it pauses: {}",
                self.ways_to_resume()
            ),
            HaltCause::Paused {
                cause: PauseCause::DataUnreadable,
                ..
            } => "hint: repair the storage; the same command then continues the run".to_owned(),
            HaltCause::Paused { .. } | HaltCause::Collapsed => self.way_back_to_health(),
        };
        Some(RunFailure::Halted { cause, advice })
    }

    /// Names the last healthy checkpoint after a collapse or a dropped step. It waits for the checkpoints up to that step,
    /// because a later one that is healthy would replace the named one.
    pub(crate) fn settle_health(&mut self) {
        let Some(step) = self.evaluations.unadvised else {
            return;
        };

        let is_saved = self.journal.start_step() >= step || self.phase.name() == PhaseName::Paused;
        let is_verified = self.checkpoints.verifying.iter().all(|name| name.step() >= step);
        if is_saved && is_verified && self.phase.outcome().is_none() {
            self.evaluations.unadvised = None;
            let mut advice = self.way_back_to_health();
            if self.evaluations.is_collapse_told && self.settings.recipe.run.on_collapse == OnCollapse::Warn {
                advice = format!("a collapse ends a run only with --set run.on_collapse=fail; {advice}");
            }
            self.notify(Notice::LastHealthy { advice });
        }
    }

    fn way_back_to_health(&self) -> String {
        let mut names = self.journal.checkpoints.keys();
        // The heads of step 0 are untrained, so a new start is better than a continuation.
        let is_healthy = |name: &&CheckpointName| {
            name.step() > Step(0) && self.evaluations.measures.is_healthy(name.step())
        };

        match (names.rfind(is_healthy), &self.settings.continuation) {
            (Some(name), Some(command)) => format!(
                "the last healthy checkpoint is {name}, which is kept; \
                 hint: to continue from it at a lower learning rate, run {command}{name}#continue"
            ),
            _ => format!(
                "no trained checkpoint is known to be healthy; \
                 hint: start again in another output folder, with --lr {} or less",
                self.settings.recipe.lower_rate()
            ),
        }
    }
}
