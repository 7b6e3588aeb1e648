//! Repeats the generations of a ledger on one device. The result of an elastic run depends on each generation's slices, but
//! not on the devices that computed them. With synchronised norms, one device repeats a group only up to rounding.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::ensure;
use m2t_common::Placement;
use m2t_common::protocol::machine::{StateSource, StopRequest};
use m2t_common::protocol::trainer::GenerationConfig;
use m2t_common::records::ledger::Ledger;

use crate::link::TrainerTask;
use crate::link::membership::Membership;

/// Returns the tasks that lead from the state of `start` to a checkpoint at the end of the ledger.
pub fn tasks(start: &GenerationConfig, ledger: &Ledger) -> anyhow::Result<Vec<TrainerTask>> {
    let training = &start.recipe.training;
    let mut config = start.clone();
    let mut tasks = Vec::new();

    for (i, span) in ledger.spans.iter().enumerate() {
        let step = config.start_from.step();
        if span.upto <= step {
            continue;
        }

        // Local statistics could not pass from one generation to the next, but their slices never change.
        let sizes = slice_sizes(&span.placement, training.batch_per_rank());
        let next = ledger.spans.get(i + 1);
        if next.is_some_and(|next| slice_sizes(&next.placement, training.batch_per_rank()) == sizes) {
            continue;
        }

        config.generation = span.generation;
        config.placement = Placement::of_slices([(start.device.clone(), sizes)], training.batch_per_rank());
        let request = next.map_or(StopRequest::Stop, |_| StopRequest::Quiesce);
        let membership = Membership::new(span.generation).ending_at(span.upto, request);
        tasks.push(TrainerTask::Start(Box::new(config.clone()), Arc::new(membership)));

        config.start_from = StateSource::Peer {
            device: start.device.clone(),
            step: span.upto,
            desynced: BTreeSet::new(),
        };
    }

    ensure!(
        !tasks.is_empty(),
        "the ledger has no step after step {}; start from an earlier state",
        start.start_from.step()
    );
    Ok(tasks)
}

fn slice_sizes(placement: &Placement, batch_per_rank: u32) -> Vec<u32> {
    let slices = placement.slices(batch_per_rank).into_iter().flatten();
    slices.map(|slice| (slice.end - slice.start) as u32).collect()
}
