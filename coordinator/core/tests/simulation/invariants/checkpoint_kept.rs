//! A checkpoint that a generation may start from stays on disk.

use m2t_coordinator_core::Effect;

use super::holds;
use crate::observed::{Event, Observed};

pub(super) fn check(seen: &Observed, event: &Event<'_>) -> Result<(), String> {
    match event {
        Event::Effect(
            Effect::DeleteCheckpoint(name)
            | Effect::SetAsideCheckpoint(name)
            | Effect::SetAsideLate { name, .. },
        ) => holds(!seen.checkpoints.contains(name), || {
            format!("{name} is removed, but still in the journal")
        }),
        Event::Settled(settled) => {
            let mut journalled = seen.checkpoints.iter();
            let missing = journalled.find(|name| !settled.disk.contains(&name.step().0));
            holds(missing.is_none(), || {
                format!("{missing:?} is in the journal, but not on disk")
            })
        }
        _ => Ok(()),
    }
}
