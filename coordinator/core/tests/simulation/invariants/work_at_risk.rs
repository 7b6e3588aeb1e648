//! The status reports the work that one machine holds alone. While a slow machine stands by, that is a few minutes at most.

use std::collections::BTreeSet;
use std::time::Duration;

use m2t_common::protocol::status::{MachineActivity, PhaseName};

use super::holds;
use crate::observed::{Event, Observed};

/// A checkpoint is due every minute, and a slow step takes 40 seconds.
const MOST_UNSAVED: Duration = Duration::from_secs(160);

pub(super) fn check(seen: &Observed, event: &Event<'_>) -> Result<(), String> {
    let Event::Settled(settled) = event else {
        return Ok(());
    };
    let status = settled.status;
    let placement = seen.placements.get(&status.generation);
    let Some(placement) = placement.filter(|_| status.phase == PhaseName::Training) else {
        return Ok(());
    };

    let machines = BTreeSet::from_iter(placement.devices.iter().map(|placed| &placed.device.machine));
    let is_alone = machines.len() == 1;
    let shown = status.at_risk.as_ref();
    holds(shown.is_some_and(|work| work.is_replicated != is_alone), || {
        format!("the state is on {machines:?}, and the status reports {shown:?}")
    })?;

    let has_spare = status.machines.iter().any(|machine| {
        machine.activity == MachineActivity::Spare && seen.standing_by.contains(&machine.name)
    });
    holds(!is_alone || !has_spare || seen.unsaved <= MOST_UNSAVED, || {
        format!(
            "only {machines:?} has {:?} of work, while a slow machine stands by",
            seen.unsaved
        )
    })
}
