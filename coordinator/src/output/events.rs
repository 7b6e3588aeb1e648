//! Events of the core as lines of `events.jsonl` and of the page's log.

use m2t_common::Timestamp;
use m2t_coordinator_core::Notice;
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
    }
}
