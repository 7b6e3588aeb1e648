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
            let schedules = &seen.schedules;
            let last = schedules.planned.stretched(&over.account.stretches).total_steps;
            let on_disk = over.disk;

            // A later checkpoint can only come from a generation whose schedule was longer, before a deadline cut it.
            let generations = schedules.sent.keys();
            let longest = generations
                .map(|generation| schedules.of(*generation).total_steps)
                .fold(last, u64::max);
            let has_stray = on_disk.iter().any(|step| *step > longest);

            holds(
                seen.counted == Step(last) && on_disk.contains(&last) && !has_stray,
                || {
                    format!(
                        "{} of {last} steps count, and the checkpoints have the steps {on_disk:?}",
                        seen.counted
                    )
                },
            )
        }
        _ => Ok(()),
    }
}
