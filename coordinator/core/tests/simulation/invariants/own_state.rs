//! A run uses only its own data and state. No checkpoint of another run counts, and no other trainer passes for one that is
//! already in a generation: it would compute all of that generation's steps again.

use m2t_coordinator_core::{Effect, JournalRecord};

use super::holds;
use crate::observed::{Event, Observed};
use crate::storage::STRAY;

pub(super) fn check(seen: &Observed, event: &Event<'_>) -> Result<(), String> {
    match *event {
        Event::Effect(Effect::Persist(JournalRecord::Checkpoint(report))) => {
            holds(report.state_digest != STRAY, || {
                format!("{} of another run counts", report.name)
            })
        }
        Event::Joined(device, generation) => holds(
            !seen.stored.joined.contains(&(device.clone(), generation)),
            || format!("a second trainer of {device} begins generation {generation}"),
        ),
        _ => Ok(()),
    }
}
