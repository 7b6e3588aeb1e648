//! All devices of a generation have one schedule, and the ledger names the rates with which each step was computed.

use m2t_common::Step;
use m2t_common::protocol::machine::{Assignment, ToMachine, Work};
use m2t_common::records::ledger::RunLedger;
use m2t_coordinator_core::Effect;

use super::holds;
use crate::observed::{Event, Observed};

pub(super) fn check(seen: &Observed, event: &Event<'_>) -> Result<(), String> {
    match event {
        Event::Effect(Effect::Send {
            message:
                ToMachine::Assign(Assignment {
                    generation,
                    work: Work::Train(group),
                }),
            ..
        }) => {
            let before = seen.schedules.sent.get(generation);
            holds(before.is_none_or(|before| *before == group.stretches), || {
                format!(
                    "generation {generation} had {before:?}, and now {:?}",
                    group.stretches
                )
            })
        }
        Event::Effect(Effect::WriteMetrics(line)) => {
            let step = Step(line.report.step.0 - 1);
            holds(line.rates == seen.schedules.of(line.generation).at(step), || {
                format!("the metrics of step {step} have other rates than its trainers")
            })
        }
        Event::Over(over) => explains_all_steps(seen, over.account),
        _ => Ok(()),
    }
}

fn explains_all_steps(seen: &Observed, account: &RunLedger) -> Result<(), String> {
    let audited = seen.schedules.planned.stretched(&account.stretches);
    // An extension has a schedule of its own.
    for span in account
        .ledger
        .spans
        .iter()
        .filter(|span| Some(&span.from) >= account.extended.last())
    {
        let trained = seen.schedules.of(span.generation);
        let mut steps = (span.from.0..=span.upto.0).map(Step);
        if let Some(step) = steps.find(|step| trained.at(*step) != audited.at(*step)) {
            return Err(format!(
                "step {step} was computed with {trained:?}, and the ledger has {audited:?}"
            ));
        }
    }
    Ok(())
}
