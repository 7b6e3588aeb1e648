//! A finished run has its last step and a checkpoint of it.

use m2t_common::Step;
use m2t_coordinator_core::{Effect, JournalRecord};

use super::holds;
use crate::observed::{Event, Observed};

pub(super) fn check(seen: &Observed, event: &Event<'_>) -> Result<(), String> {
    match event {
        Event::Effect(Effect::Persist(JournalRecord::Finished { step, .. })) => {
            holds(seen.schedules.ends_at(*step), || {
                format!("finished at step {step}, which is not the last")
            })
        }
        // The disk counts, not the journal, because the report of that checkpoint may have been lost.
        Event::Over(over) => {
            let last = Step(
                seen.schedules
                    .planned
                    .stretched(&over.account.stretches)
                    .total_steps,
            );
            let (counted, on_disk) = (seen.counted, over.disk);
            holds(counted == last && on_disk.contains(&last.0), || {
                format!("{counted} of {last} steps count, and the checkpoints have the steps {on_disk:?}")
            })
        }
        _ => Ok(()),
    }
}
