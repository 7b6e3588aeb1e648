//! The ledger never has a gap or an overlap, and counts each step for the generation that committed it.

use m2t_common::Step;
use m2t_common::records::ledger::{RunLedger, audit};
use m2t_coordinator_core::{Effect, JournalRecord};

use super::holds;
use crate::observed::{Event, Observed};

pub(super) fn check(seen: &Observed, event: &Event<'_>) -> Result<(), String> {
    let counted = seen.counted;
    match event {
        Event::Effect(Effect::Persist(JournalRecord::Committed { upto })) => holds(*upto > counted, || {
            format!("steps up to {upto} are counted, but {counted} were counted already")
        }),
        Event::Effect(Effect::Persist(JournalRecord::Generation { start_from, .. })) => {
            let start = start_from.step();
            holds(start <= counted, || {
                format!("a generation starts at step {start}, but only {counted} were counted before")
            })
        }
        Event::Settled(settled) => settled.account.map_or(Ok(()), |account| prove(seen, account)),
        Event::Over(over) => prove(seen, over.account),
        _ => Ok(()),
    }
}

/// Runs the check of `m2t audit`, which must succeed at any time.
fn prove(seen: &Observed, account: &RunLedger) -> Result<(), String> {
    let proof = audit(&account.ledger, &seen.shards).map_err(|fault| fault.to_string())?;
    let (end, counted) = (Step(proof.steps), seen.counted);
    holds(end == counted, || {
        format!("the ledger ends at {end}, the journal's records at {counted}")
    })
}
