//! A checkpoint is deleted only at the moment when a newer one is found whole.

use m2t_coordinator_core::{Effect, Input};

use super::holds;
use crate::observed::{Event, Observed};

pub(super) fn check(_seen: &Observed, event: &Event<'_>) -> Result<(), String> {
    let Event::Handled(handled) = event else {
        return Ok(());
    };
    let whole = match handled.input {
        Input::Started(disk) => disk.found.last().map(|found| &found.report.name),
        Input::CheckpointVerified(report) => Some(&report.name),
        _ => None,
    };
    handled.effects.iter().try_for_each(|effect| match effect {
        Effect::DeleteCheckpoint(name) => holds(Some(name) < whole, || {
            format!("{name} is deleted, but only {whole:?} is known to be whole")
        }),
        _ => Ok(()),
    })
}
