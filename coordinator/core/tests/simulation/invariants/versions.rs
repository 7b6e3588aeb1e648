//! All steps of a run are computed from the same versions of its objects.

use m2t_common::protocol::machine::StateSource;
use m2t_coordinator_core::{Effect, JournalRecord};

use super::holds;
use crate::observed::{Event, Observed};

pub(super) fn check(seen: &Observed, event: &Event<'_>) -> Result<(), String> {
    let Event::Effect(Effect::Persist(JournalRecord::Generation {
        generation,
        placement,
        start_from,
        ..
    })) = event
    else {
        return Ok(());
    };
    // A device alone can only go on from its own memory. If its worker was restarted, it fails before any step.
    if matches!(start_from, StateSource::Peer { .. }) && placement.devices.len() == 1 {
        return Ok(());
    }
    let of_state = seen.stored.of_state(*generation, start_from);
    let machines = placement.devices.iter().map(|placed| &placed.device.machine);
    let listed = machines.filter_map(|machine| seen.stored.listed.get(machine));
    let all: Vec<&String> = listed.chain(of_state).collect();
    holds(all.iter().all(|etags| *etags == all[0]), || {
        format!("generation {generation} mixes the versions {all:?}")
    })
}
