//! A checkpoint that a trainer cannot load is verified again, and its machine is not set aside for it.

use m2t_common::protocol::machine::StateSource;
use m2t_coordinator_core::{Effect, EndCause, JournalRecord, Notice};

use super::holds;
use crate::observed::{Event, Observed};
use crate::storage::UNLOADABLE;

pub(super) fn check(seen: &Observed, event: &Event<'_>) -> Result<(), String> {
    let Event::Handled(handled) = event else {
        return Ok(());
    };
    let start = seen.stored.starts.get(&seen.newest_generation());
    let Some(StateSource::Checkpoint(name)) = start.filter(|_| ends_unloaded(handled.effects)) else {
        return Ok(());
    };
    let mut is_doubted = !seen.checkpoints.contains(name) || seen.stored.verifying.contains(name);
    for effect in handled.effects {
        match effect {
            Effect::VerifyCheckpoint(report) => is_doubted |= report.name == *name,
            Effect::Persist(JournalRecord::SetAside { machine, .. }) => {
                return Err(format!("{machine} is set aside for the damaged {name}"));
            }
            _ => {}
        }
    }
    holds(is_doubted, || {
        format!("{name} cannot be loaded, and is not verified again")
    })
}

/// Whether a generation ends because its checkpoint cannot be loaded.
pub(crate) fn ends_unloaded(effects: &[Effect]) -> bool {
    effects.iter().any(|effect| match effect {
        Effect::Notify {
            notice: Notice::Ended { cause, .. },
            ..
        } => matches!(cause, EndCause::TrainerFailed { reason, .. } if reason == UNLOADABLE),
        _ => false,
    })
}
