//! The reasons for which the daemon exits, and their exit codes. The coordinator uses the same codes.

use m2t_common::machine_protocol::RunOutcome;

pub const EXIT_CODES: &str = "\
Exit codes:
  0  the run finished
  2  refused: invalid option, recipe or data, another version, or machine name already in use
  3  the run failed and cannot continue; the coordinator's log gives the reason
  4  stopped by a person or a signal";

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExitReason {
    Finished,
    /// An option was invalid, or the coordinator refused the machine.
    Refused {
        reason: String,
    },
    /// No machine can train the run with the input that was given. The coordinator's log gives the reason.
    RunRefused,
    Lost,
    /// An operator stopped the run or this daemon.
    Stopped,
}

impl ExitReason {
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Finished => RunOutcome::Finished.exit_code(),
            Self::Refused { .. } | Self::RunRefused => RunOutcome::Refused.exit_code(),
            Self::Lost => RunOutcome::Failed.exit_code(),
            Self::Stopped => RunOutcome::Stopped.exit_code(),
        }
    }
}

impl From<RunOutcome> for ExitReason {
    fn from(outcome: RunOutcome) -> Self {
        match outcome {
            RunOutcome::Finished => Self::Finished,
            RunOutcome::Stopped => Self::Stopped,
            RunOutcome::Refused => Self::RunRefused,
            RunOutcome::Failed => Self::Lost,
        }
    }
}
