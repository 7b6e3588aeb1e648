//! Once a mismatch has named a device, no state that it has spoilt is a checkpoint or the result.

use m2t_coordinator_core::{Effect, JournalRecord};

use super::holds;
use crate::arithmetic::spoilers;
use crate::observed::{Event, Observed};

pub(super) fn check(seen: &Observed, event: &Event<'_>) -> Result<(), String> {
    let digest = match event {
        Event::Effect(Effect::Persist(JournalRecord::Finished { state_digest, .. })) => state_digest,
        Event::Settled(settled) if let Some(newest) = &settled.status.checkpoint => &newest.state_digest,
        _ => return Ok(()),
    };
    let named = &seen.suspects.named;
    holds(named.is_empty() || spoilers(digest).is_disjoint(named), || {
        format!("the state {digest} counts, although {named:?} were named")
    })
}
