//! A device that has computed wrongly joins no generation until an operator readmits it.

use m2t_coordinator_core::{Effect, JournalRecord};

use super::holds;
use crate::observed::{Event, Observed};

pub(super) fn check(seen: &Observed, event: &Event<'_>) -> Result<(), String> {
    let Event::Effect(Effect::Persist(JournalRecord::Generation { placement, .. })) = event else {
        return Ok(());
    };
    let placed = seen
        .suspects
        .quarantined
        .iter()
        .find(|device| placement.index_of(device).is_some());
    holds(placed.is_none(), || {
        format!("{placed:?} takes part, but is in quarantine")
    })
}
