//! A paused run trains only to save a state in memory, so a new generation must start from a peer.

use m2t_common::protocol::machine::StateSource;
use m2t_common::protocol::status::PhaseName;
use m2t_coordinator_core::{Effect, JournalRecord};

use super::holds;
use crate::observed::{Event, Observed};

pub(super) fn check(seen: &Observed, event: &Event<'_>) -> Result<(), String> {
    if !seen.paused {
        return Ok(());
    }
    match event {
        Event::Effect(Effect::Persist(JournalRecord::Generation {
            generation,
            start_from,
            ..
        })) => holds(matches!(start_from, StateSource::Peer { .. }), || {
            format!("generation {generation} forms from {start_from:?}, but the run is paused")
        }),
        Event::Settled(settled) => holds(settled.status.phase != PhaseName::Training, || {
            "the run trains although it is paused".to_owned()
        }),
        _ => Ok(()),
    }
}
