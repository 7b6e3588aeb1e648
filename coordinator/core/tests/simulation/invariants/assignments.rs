//! No assignment is older than the newest generation in the journal.

use m2t_common::protocol::machine::ToMachine;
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
    let (assigned, newest) = (assignment.generation, seen.newest_generation());
    holds(assigned >= newest, || {
        format!("an assignment of generation {assigned} was sent, but generation {newest} is journalled")
    })
}
