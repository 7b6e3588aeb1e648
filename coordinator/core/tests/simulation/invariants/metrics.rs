//! Metrics ascend by step, without duplicates, until they are truncated. The journal lists every step without metrics, and
//! records no gap for steps that have them.

use m2t_coordinator_core::{Effect, JournalRecord};

use super::holds;
use crate::observed::{Event, Observed};

pub(super) fn check(seen: &Observed, event: &Event<'_>) -> Result<(), String> {
    let before = seen.metrics;
    let explained = seen.unlogged.end_after(before);
    match event {
        Event::Effect(Effect::WriteMetrics(step)) => {
            let step = step.report.step;
            holds(before < step && step <= explained.next(), || {
                format!("metrics of {step} after {before}")
            })
        }
        Event::Effect(Effect::Persist(JournalRecord::Unlogged(gap))) => holds(gap.after >= before, || {
            format!("the metrics reach step {before}, but are said to lack {gap}")
        }),
        Event::Over(over) => {
            let end = over.account.ledger.end();
            holds(end <= explained, || {
                format!("the metrics end at step {before}, and the ledger at {end}")
            })
        }
        _ => Ok(()),
    }
}
