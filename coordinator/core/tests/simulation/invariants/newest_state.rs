//! A generation starts from the newest checkpoint, or from a state in memory that is no older.

use m2t_common::protocol::machine::StateSource;
use m2t_coordinator_core::{Effect, JournalRecord};

use super::holds;
use crate::observed::{Event, Observed};

pub(super) fn check(seen: &Observed, event: &Event<'_>) -> Result<(), String> {
    let Event::Effect(Effect::Persist(JournalRecord::Generation { start_from, .. })) = event else {
        return Ok(());
    };
    let newest = seen.checkpoints.last();
    let is_newest = match start_from {
        StateSource::Initial => newest.is_none(),
        StateSource::Checkpoint(name) => newest == Some(name),
        StateSource::Peer { step, .. } => *step >= seen.on_disk(),
    };
    holds(is_newest, || {
        format!("a generation starts from {start_from:?}, but the newest checkpoint is {newest:?}")
    })
}
