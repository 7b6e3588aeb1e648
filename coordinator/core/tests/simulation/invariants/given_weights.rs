//! A run that was given weights never starts from random ones.

use m2t_common::protocol::machine::{StateSource, ToMachine, Work};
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
    let is_random =
        matches!(&assignment.work, Work::Train(group) if group.start_from == StateSource::Initial);
    holds(!(is_random && seen.stored.has_weights), || {
        format!("generation {} starts from random weights", assignment.generation)
    })
}
