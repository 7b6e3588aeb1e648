//! A checkpoint that was measured as healthy gives way only to a newer one that is known to be healthy, and the last one
//! before the first collapse gives way to none.

use m2t_common::Step;
use m2t_coordinator_core::{DropReason, Effect, JournalRecord};

use super::holds;
use crate::observed::{Event, Observed};

pub(super) fn check(seen: &Observed, event: &Event<'_>) -> Result<(), String> {
    let Event::Effect(Effect::Persist(JournalRecord::CheckpointDropped {
        name,
        why: DropReason::Superseded,
    })) = event
    else {
        return Ok(());
    };

    let logged = &seen.health.logged;
    let step = name.step();
    if logged.get(&step) != Some(&true) {
        return Ok(());
    }

    let first_collapse = logged.iter().find(|(_, is_healthy)| !**is_healthy);
    let collapse_ahead = first_collapse.map(|(at, _)| *at).filter(|at| *at > step);
    let replaces = |later: Step| {
        let is_vouched = logged
            .range(later..)
            .next()
            .is_some_and(|(_, is_healthy)| *is_healthy);
        later > step && is_vouched && collapse_ahead.is_none_or(|at| later < at)
    };
    holds(
        seen.checkpoints.iter().any(|other| replaces(other.step())),
        || {
            format!(
                "{name} is deleted, but none of {:?} replaces it: {logged:?}",
                seen.checkpoints
            )
        },
    )
}
