//! A checkpoint counts only after the shell has verified it.

use m2t_coordinator_core::{Effect, JournalRecord};

use super::holds;
use crate::observed::{Event, Observed};

pub(super) fn check(seen: &Observed, event: &Event<'_>) -> Result<(), String> {
    let Event::Effect(Effect::Persist(JournalRecord::Checkpoint(report))) = event else {
        return Ok(());
    };
    let name = &report.name;
    holds(seen.stored.verified.contains(name), || {
        format!("{name} is journalled, but was not verified")
    })
}
