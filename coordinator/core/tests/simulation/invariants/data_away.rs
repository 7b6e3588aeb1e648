//! While a group waits for the data of a device, the status says so.

use m2t_common::protocol::status::PhaseName;

use super::holds;
use crate::observed::{Event, Observed};

pub(super) fn check(seen: &Observed, event: &Event<'_>) -> Result<(), String> {
    let Event::Settled(settled) = event else {
        return Ok(());
    };
    let status = settled.status;
    let is_said = status.reason.contains("cannot read its data");
    let waits = status.phase == PhaseName::Training && !seen.without_data.is_empty();
    holds(!waits || is_said, || {
        format!(
            "{:?} have no data, but the status says {:?}",
            seen.without_data, status.reason
        )
    })
}
