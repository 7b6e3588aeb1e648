//! What a run does when it goes wrong and nobody watches: it names its last healthy checkpoint, and it can end, so that its
//! machines are free.
//!
//! ```text
//!  a fault ──► paused ── run.pause_limit ──────────┐
//!                 └── m2t resume or pause          │
//!  no step for too long (see `idle`) ──────────────┼──► the state is saved ──► RunFailure::Halted
//!  a collapse that lasts, or is there in the end ──┘
//! ```
//! The clock of a pause is not journalled. Each coordinator waits for the whole limit, so that an operator who starts one has
//! the time to decide.

use std::time::Duration;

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
    /// Begins to end a run that has held its machines for too long, or that stays collapsed.
    pub(crate) fn settle_halt(&mut self) {
        if self.is_ending() {
            return;
        }

        let limit = self.settings.recipe.run.pause_limit;
        let is_overdue = self.pause_deadline().is_some_and(|at| at <= self.out.now);
        let cause = match self.journal.paused_by {
            Some(cause) if is_overdue => HaltCause::Paused { cause, limit },
            _ if self.stays_collapsed() => HaltCause::Collapsed,
            _ if let Some(obstacle) = self.idle_for_too_long() => HaltCause::Idle { obstacle },
            _ => return,
        };

        self.unattended.halt = Some(cause);
        self.regroup.stopping = true;
        self.stop();
    }

    /// A coordinator that has just started trains until the next measurement, because somebody may have changed a key.
    fn stays_collapsed(&self) -> bool {
        let is_told =
            self.settings.recipe.run.on_collapse == OnCollapse::Fail && self.evaluations.is_collapse_told;
        let plan = self.progress.plan.as_ref().filter(|_| is_told);
        plan.is_some_and(|plan| self.evaluations.measures.stays_collapsed(&plan.schedule))
    }

    /// Fails a run whose last state has collapsed. Returns whether it did.
    pub(crate) fn fail_if_collapsed(&mut self) -> bool {
        let recipe = &self.settings.recipe;
        if recipe.run.on_collapse == OnCollapse::Warn || !self.evaluations.measures.has_failed(recipe) {
            return false;
        }

        self.unattended.halt = Some(HaltCause::Collapsed);
        self.stopped();
        true
    }

    pub(crate) fn is_ending(&self) -> bool {
        self.unattended.halt.is_some() || self.phase.outcome().is_some()
    }

    /// Returns `None` if the run may wait for ever, or is ending anyway.
    pub(crate) fn pause_limit(&self) -> Option<Duration> {
        let limit = self.settings.recipe.run.pause_limit;
        (!limit.is_zero() && !self.is_ending()).then_some(limit)
    }

    /// Returns when a pause ends the run; `None` if it can last for ever.
    pub(crate) fn pause_deadline(&self) -> Option<Timestamp> {
        let since = self.unattended.paused_at.filter(|_| self.is_pause_limited())?;
        Some(since.after(self.pause_limit()?))
    }

    pub(crate) fn is_pause_limited(&self) -> bool {
        self.journal.paused_by.is_some() && !self.settings.recipe.run.pause_limit.is_zero()
    }

    /// Returns a clause on how a pause ends without an operator; empty if an operator asked for it.
    pub(crate) fn end_of_pause(&self) -> String {
        let Some(at) = self.pause_deadline() else {
            return String::new();
        };
        format!(
            "; otherwise the run ends in {} (run.pause_limit), unless m2t pause holds it",
            span(at.since(self.out.now))
        )
    }

    /// Returns the failure of a halted run whose state is saved. The next start repeats what failed instead of pausing at
    /// once, unless an operator must choose the steps that count.
    pub(crate) fn conclude_halt(&mut self) -> Option<RunFailure> {
        let cause = self.unattended.halt.clone()?;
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
            HaltCause::Idle { .. } => {
                "hint: run m2t doctor on the machines; the same command then continues the run".to_owned()
            }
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
            if self.evaluations.is_collapse_told && self.settings.recipe.run.on_collapse == OnCollapse::Fail {
                advice = format!("the run ends if the collapse lasts; {advice}");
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
                 hint: to continue from it at a lower learning rate, run {command}{name}#branch"
            ),
            _ => format!(
                "no trained checkpoint is known to be healthy; \
                 hint: start again in another output folder, with --lr {} or less",
                self.settings.recipe.lower_rate()
            ),
        }
    }
}
