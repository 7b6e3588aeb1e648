//! No run fails while enough healthy devices are connected: those without a failure since the last committed step.

use m2t_coordinator_core::{Effect, Notice, RunFailure};

use super::holds;
use crate::observed::{Event, Observed};

pub(super) fn check(seen: &Observed, event: &Event<'_>) -> Result<(), String> {
    let Event::Effect(Effect::Notify {
        notice: Notice::Failed(failure),
        ..
    }) = event
    else {
        return Ok(());
    };
    if matches!(
        failure,
        RunFailure::TooLittleTime { .. } | RunFailure::Halted { .. }
    ) {
        return Ok(());
    }

    let healthy = seen.healthy_devices();
    holds(healthy.len() < seen.min_devices, || {
        format!("{failure}, but {healthy:?} could train")
    })
}
