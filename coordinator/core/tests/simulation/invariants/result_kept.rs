//! A valid result is never discarded: a whole checkpoint is set aside only if its generation was rolled back, or a device
//! has computed wrongly.

use super::holds;
use crate::observed::{Event, Observed};

pub(super) fn check(seen: &Observed, event: &Event<'_>) -> Result<(), String> {
    let Event::Discarded(step, writer) = *event else {
        return Ok(());
    };

    // Such a run that repeats a step gets another state.
    let mut later = seen.stored.starts.range(writer.next()..);
    if seen.may_repeat_differently && later.any(|(_, start)| start.step() < step) {
        return Ok(());
    }
    holds(
        writer <= seen.rolled_back || !seen.suspects.ever_wrong.is_empty(),
        || format!("step {step} of generation {writer} is set aside, although nothing is wrong with it"),
    )
}
