//! The source of peer recovery takes part, has reported the state, and no survivor is ahead of it.

use m2t_common::protocol::machine::StateSource;
use m2t_coordinator_core::{Effect, JournalRecord};

use super::holds;
use crate::observed::{Event, Observed};

pub(super) fn check(seen: &Observed, event: &Event<'_>) -> Result<(), String> {
    let Event::Effect(Effect::Persist(JournalRecord::Generation {
        placement,
        start_from: StateSource::Peer { device, step, .. },
        ..
    })) = event
    else {
        return Ok(());
    };
    holds(placement.index_of(device).is_some(), || {
        format!("the source {device} does not take part")
    })?;
    let said = seen.said.get(device);
    holds(said == Some(step), || {
        format!("the source {device} should have step {step}, but reported {said:?}")
    })?;
    let ahead = seen.survivors.iter().find(|(_, held)| *held > step);
    holds(ahead.is_none(), || {
        format!("the source {device} is at step {step}, but {ahead:?} is ahead")
    })
}
