//! Settles from which step a run continues, after a mismatch or `m2t resume --from`.
//!
//! ```text
//! steps in doubt ─► the state is saved ─┬─ a culprit is known, and a checkpoint lies within one cycle ─► go back
//!                                       └─ otherwise ─► pause
//! --from STEP ────► the state is saved ─┬─ STEP has a checkpoint ─► go back to it, or accept the steps up to it
//!                                       └─ STEP was undone ─► restore
//! ```
//! The state is saved first, so that the operator can take either decision back. Nothing is undone before the checkpoint to
//! continue from has been read and found whole.

use m2t_common::Step;
use m2t_common::protocol::manifest::CheckpointName;
use m2t_common::protocol::operator_command::{CommandAccepted, CommandRefused};
use m2t_common::protocol::report::CheckpointReport;
use m2t_common::protocol::status::PauseCause;
use m2t_common::quality::evaluation::EvaluationLine;

use crate::pacing::Change;
use crate::run::phase::Phase;
use crate::{Core, Effect, JournalRecord, Notice};

/// What the core has asked of the shell.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) enum RollbackStage {
    #[default]
    Idle,
    Verifying(Step),
    Restoring(Vec<CheckpointReport>),
}

impl Core {
    /// Takes the next step towards a decision, once no group is left. Returns whether the run must wait for the shell.
    pub(crate) fn settle_rollback(&mut self) -> bool {
        if !self.journal.is_unsettled() || !matches!(self.phase, Phase::Gathering { .. } | Phase::Paused) {
            return false;
        }
        if !self.checkpoints.verifying.is_empty() || matches!(self.rollback, RollbackStage::Restoring(_)) {
            return true;
        }

        let asked = self.journal.rollbacks.asked;
        let unasked = self.fallback().filter(|_| !self.journal.checks.is_disputed);
        let Some(step) = asked.or(unasked) else {
            if !self.journal.paused {
                self.ask_operator("no checkpoint is close to the last good step".to_owned());
            }
            return false;
        };
        if asked.is_some() && !self.journal.steps_on_disk().contains(&step) {
            return self.begin_restoring(step);
        }

        let name = CheckpointName::new(step);
        if self.rollback != RollbackStage::Verifying(step) && self.journal.checkpoints.contains_key(&name) {
            self.rollback = RollbackStage::Verifying(step);
            self.checkpoint_handler().verify_again(&name);
            return true;
        }

        self.go_back(step);
        false
    }

    /// Returns the step to which the run may go back unasked: a good one, within one cycle, that undoes nothing accepted.
    fn fallback(&self) -> Option<Step> {
        let checks = &self.journal.checks;
        let good = checks.doubted_after?;

        // If no later state is left, there is nothing to choose.
        let saved = self.journal.start_step();
        if saved <= good && !matches!(self.phase, Phase::Generation(..)) {
            return Some(saved);
        }

        let step = *self.journal.steps_on_disk().range(..=good).next_back()?;
        let is_near = self.reached().0.saturating_sub(step.0) <= self.settings.recipe.run.verify_every;
        (is_near && step >= checks.accepted).then_some(step)
    }

    fn reached(&self) -> Step {
        self.progress.committed.max(self.journal.ledger.end())
    }

    fn ask_operator(&mut self, problem: String) {
        self.rollback = RollbackStage::Idle;
        self.persist(JournalRecord::PausedBy {
            cause: PauseCause::NoMajority,
        });
        let steps = self.resumable_steps();
        self.notify(Notice::StepNeeded { problem, steps });
    }

    fn go_back(&mut self, to: Step) {
        let committed = self.reached();
        let saved = self.journal.start_step();

        for name in self.journal.checkpoints.keys().filter(|name| name.step() > to) {
            self.checkpoints.loading.excuse(name);
        }
        self.give_up_reports(saved);
        self.samples.close(committed, &self.progress, &mut self.out);
        // The files go first, so that the record proves that they are gone.
        self.out.push(Effect::UndoAfter { after: to });
        self.persist(JournalRecord::WentBack { to, reached: None });
        self.checkpoints.undone_on_disk = None;
        self.rewind(to);

        self.rollback = RollbackStage::Idle;
        if to < committed {
            self.notify(Notice::WentBack { to, saved });
        } else {
            self.notify(Notice::Accepted { upto: to });
        }
    }

    /// Removes the steps after `to` from metrics, evaluations and status.
    pub(crate) fn rewind(&mut self, to: Step) {
        self.samples.close(to, &self.progress, &mut self.out);
        self.out.push(Effect::TruncateAfter { after: to });
        self.evaluations.truncate_after(to, &self.settings.recipe);
        self.journal.logged_on_disk = self.journal.logged_on_disk.min(to);
        self.progress.rewind(to);
        self.pacing.note(Change::Rewound);
        self.follow_stretches();
    }

    /// Returns whether the shell was asked to restore the undone steps up to `step`.
    fn begin_restoring(&mut self, step: Step) -> bool {
        let restorable = self.undone_steps();
        let undone = self.journal.rollbacks.undone.as_ref();
        let Some(undone) = undone.filter(|_| restorable.contains(&step)) else {
            self.ask_operator(format!("the checkpoint of step {step} is missing or damaged"));
            return false;
        };

        let after = undone.after;
        let mut checkpoints = undone.checkpoints.clone();
        checkpoints.retain(|report| report.step <= step && restorable.contains(&report.step));

        // No lost machine may bring its generation back meanwhile.
        self.persist(JournalRecord::Ended);
        self.samples
            .close(self.progress.committed, &self.progress, &mut self.out);
        self.rollback = RollbackStage::Restoring(checkpoints.clone());
        self.out.push(Effect::Restore { after, checkpoints });
        true
    }

    pub(crate) fn restored(&mut self, result: Result<Vec<EvaluationLine>, String>) {
        let RollbackStage::Restoring(checkpoints) = std::mem::take(&mut self.rollback) else {
            return;
        };
        match result {
            Ok(evaluations) => self.evaluations.lines = evaluations,
            Err(problem) => {
                return self.ask_operator(format!("the undone steps cannot be restored: {problem}"));
            }
        }

        self.persist(JournalRecord::Restored { checkpoints });
        self.follow_stretches();

        let upto = self.journal.start_step();
        self.progress.restore(upto, self.out.now);
        self.progress.latest = None;
        self.samples.written = upto;
        self.notify(Notice::Accepted { upto });
    }

    /// A plain `m2t resume` undoes no more than the run would by itself.
    pub(crate) fn validate_resume(&self) -> Result<CommandAccepted, CommandRefused> {
        match self.journal.checks.doubted_after {
            Some(good) if self.fallback().is_none() => Err(CommandRefused::StepNeeded {
                good,
                steps: self.resumable_steps(),
            }),
            _ => Ok(CommandAccepted::Resumed),
        }
    }

    pub(crate) fn validate_resume_from(&self, step: Step) -> Result<CommandAccepted, CommandRefused> {
        if let Some(step) = self.journal.rollbacks.asked {
            return Err(CommandRefused::Resuming { step });
        }

        let steps = self.resumable_steps();
        if steps.contains(&step) {
            Ok(CommandAccepted::WillResumeFrom { step })
        } else if self.undone_steps().contains(&step) {
            Err(CommandRefused::Repeated { step })
        } else {
            Err(CommandRefused::NoSuchStep { step, steps })
        }
    }

    /// Returns the steps that `m2t resume --from` takes, oldest first.
    fn resumable_steps(&self) -> Vec<Step> {
        let mut steps = self.journal.steps_on_disk();
        if self.journal.checks.doubted_after.is_none() {
            let undone = self.undone_steps().into_iter();
            steps.extend(undone.filter(|step| *step > self.progress.committed));
        } else if matches!(self.phase, Phase::Generation(..)) {
            // This state is being saved.
            steps.insert(self.progress.committed);
        }
        Vec::from_iter(steps)
    }

    fn undone_steps(&self) -> Vec<Step> {
        let undone = self.journal.rollbacks.undone.iter();
        let checkpoints = undone.flat_map(|undone| &undone.checkpoints);
        let on_disk = self.checkpoints.undone_on_disk.as_ref();
        let steps = checkpoints.map(|report| report.step);
        steps
            .filter(|step| on_disk.is_none_or(|kept| kept.contains(step)))
            .collect()
    }

    /// Tells the operator of a paused run how it can continue.
    pub(crate) fn ways_to_resume(&self) -> String {
        let Some(good) = self.journal.checks.doubted_after else {
            return "m2t resume continues the run".to_owned();
        };

        let mut text = format!("the steps after {good} may be wrong");
        if let Some(step) = self.fallback() {
            text += &format!("; m2t resume repeats them from step {step}");
        } else if let Some(step) = self.journal.steps_on_disk().range(..=good).next_back() {
            text += &format!("; m2t resume --from {step} repeats them from there");
        }

        let saved = self.journal.start_step();
        if saved > good {
            text += &format!("; m2t resume --from {saved} accepts them");
        }
        text
    }
}
