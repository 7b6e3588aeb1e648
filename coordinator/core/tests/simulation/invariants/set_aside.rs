//! A machine that was set aside joins no new generation, except alone, to save the only remaining state.

use m2t_common::protocol::machine::StateSource;
use m2t_coordinator_core::{Effect, JournalRecord};

use super::holds;
use crate::observed::{Event, Observed};

pub(super) fn check(seen: &Observed, event: &Event<'_>) -> Result<(), String> {
    let Event::Effect(Effect::Persist(JournalRecord::Generation {
        placement,
        start_from,
        ..
    })) = event
    else {
        return Ok(());
    };
    let saves = matches!(start_from, StateSource::Peer { .. }) && placement.devices.len() == 1;
    let mut placed = placement.devices.iter().map(|placed| &placed.device.machine);
    let aside = placed.find(|machine| seen.set_aside.contains(*machine));
    holds(saves || aside.is_none(), || {
        format!("{aside:?} takes part, but is set aside")
    })
}
