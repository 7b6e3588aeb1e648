//! A placement is durable in the journal before it is sent, so that it is known even after a crash in between.

use m2t_common::protocol::machine::{ToMachine, Work};
use m2t_coordinator_core::Effect;

use super::holds;
use crate::observed::{Event, Observed};

pub(super) fn check(seen: &Observed, event: &Event<'_>) -> Result<(), String> {
    let Event::Effect(Effect::Send {
        message: ToMachine::Assign(assignment),
        ..
    }) = event
    else {
        return Ok(());
    };
    let (assigned, newest) = (assignment.generation, seen.durable);
    holds(assigned <= newest, || {
        format!("generation {assigned} was sent, but {newest} is the newest durable one")
    })?;
    let Work::Train(group) = &assignment.work else {
        return Ok(());
    };
    holds(seen.placements.get(&assigned) == Some(&group.placement), || {
        format!("the placement of generation {assigned} differs from the journalled one")
    })
}
