//! Events of the core as lines of `events.jsonl` and of the page's log.

use m2t_common::Timestamp;
use m2t_coordinator_core::{EndCause, Notice};
use m2t_run_files::{LoggedEvent, Severity};

pub(crate) fn logged_event(at: Timestamp, notice: &Notice) -> LoggedEvent {
    LoggedEvent {
        at,
        kind: notice.kind().to_owned(),
        text: notice.to_string(),
        weight: match notice.severity() {
            m2t_coordinator_core::Severity::Info => Severity::Usual,
            m2t_coordinator_core::Severity::Warning => Severity::Trouble,
            m2t_coordinator_core::Severity::Fatal => Severity::End,
        },
        generation: notice.generation(),
        cause: match notice {
            Notice::Draining { why } => Some(why.to_string()),
            Notice::Ended { cause, .. } => Some(cause.to_string()),
            _ => None,
        },
        drained: match notice {
            Notice::Ended { cause, .. } => Some(matches!(cause, EndCause::Drained { .. })),
            _ => None,
        },
        state_digest: match notice {
            Notice::Finished { state_digest, .. } => Some(state_digest.clone()),
            _ => None,
        },
    }
}
