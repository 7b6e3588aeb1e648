//! Requests to stop the run: who asked, and how long the end waits for an output folder that is gone.
//!
//! A signal at a coordinator that runs as a service is an interruption. The run stops at a checkpoint as always, but the
//! machines wait for the next coordinator. An operator's stop, earlier or later, ends them too.
//!
//! A stop waits as long as it takes for a disk that is full or failing, because somebody can repair that. A folder that
//! was removed never takes the last checkpoint.
//!
//! ```text
//!  Asked ── folder gone ──► AwaitsFolder ── FOLDER_PATIENCE ──► GaveUp
//!    ▲                           │
//!    └────── folder back ────────┘
//! ```

use std::time::Duration;

use m2t_common::Timestamp;
use m2t_common::protocol::machine::RunOutcome;

use crate::{Core, Effect, Notice};

/// Longer than the shell's pauses between attempts to write, so that a folder that is back is noticed.
const FOLDER_PATIENCE: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestedStop {
    /// `Stopped` or `Interrupted`.
    outcome: RunOutcome,
    stage: StopStage,
}

#[derive(Clone, Copy, Debug)]
enum StopStage {
    Asked,
    AwaitsFolder { until: Timestamp },
    GaveUp,
}

impl Core {
    /// Stops the run, so that it ends with `outcome`: `Stopped` or `Interrupted`.
    pub(crate) fn request_stop(&mut self, outcome: RunOutcome) {
        let stage = StopStage::Asked;
        let requested = self
            .requested_stop
            .get_or_insert(RequestedStop { outcome, stage });
        if outcome == RunOutcome::Stopped {
            requested.outcome = outcome;
        }
        self.stop();
    }

    /// Returns how the run ended for this coordinator; `None` while it goes on.
    pub(crate) fn outcome(&self) -> Option<RunOutcome> {
        match (self.phase.outcome()?, self.requested_stop) {
            (RunOutcome::Stopped, Some(requested)) => Some(requested.outcome),
            (outcome, _) => Some(outcome),
        }
    }

    /// Dismisses the machines that were to leave, because the next coordinator would not know that.
    pub(crate) fn release_drained(&mut self) {
        for name in self.members.leaving().clone() {
            self.release_machine(&name);
        }
    }

    pub(crate) fn is_folder_gone(&self) -> bool {
        let backlog = self.backlog.as_ref();
        backlog.is_some_and(|(_, backlog)| backlog.is_folder_gone)
    }

    /// Ends a run that is to stop, if its output folder stays away. It needs no deadline of its own, because the shell
    /// reports each attempt to write.
    pub(crate) fn settle_lost_folder(&mut self) {
        let Some(RequestedStop { outcome, stage }) = self.requested_stop else {
            return;
        };

        let stage = match stage {
            StopStage::GaveUp => return,
            _ if !self.is_folder_gone() => StopStage::Asked,
            StopStage::Asked => {
                let within = FOLDER_PATIENCE;
                self.notify(Notice::FolderAwaited { within });
                let until = self.out.now.after(within);
                StopStage::AwaitsFolder { until }
            }
            StopStage::AwaitsFolder { until } if self.out.now < until => return,
            StopStage::AwaitsFolder { .. } => {
                self.give_up_folder(outcome);
                StopStage::GaveUp
            }
        };
        self.requested_stop = Some(RequestedStop { outcome, stage });
    }

    fn give_up_folder(&mut self, outcome: RunOutcome) {
        let outcome = match self.phase.outcome() {
            Some(RunOutcome::Failed | RunOutcome::Halted | RunOutcome::Refused) => return,
            // Nothing is left to start again.
            Some(RunOutcome::Finished) => RunOutcome::Stopped,
            Some(_) => outcome,
            None => {
                self.stopped();
                outcome
            }
        };

        self.notify(Notice::FolderGivenUp {
            folder: self.settings.output.display().to_string(),
            step: self.progress.committed,
            resume_from: self.journal.start_step(),
            n_records: self.backlog.as_ref().map_or(0, |(_, backlog)| backlog.n_waiting),
        });
        self.out.push(Effect::GiveUp(outcome));
    }
}
