//! Checks of the coordinator: connection, clock and round trip.

use std::time::Duration;

use super::super::finding::Finding;
use super::super::system_info::CoordinatorInfo;

/// Clock difference above which logs of several machines are hard to compare.
const SKEW_MS: u64 = 1_000;
const MAX_ROUND_TRIP: Duration = Duration::from_millis(20);

pub(super) fn all(coordinator: Option<&Result<CoordinatorInfo, String>>) -> [Finding; 3] {
    let none = |why: &str| ["coordinator", "clock", "round-trip"].map(|check| Finding::skip(check, why));
    match coordinator {
        None => none("--coordinator was not given"),
        Some(Err(reason)) => {
            let [_, clock, round_trip] = none("the coordinator does not answer");
            [Finding::error("coordinator", reason), clock, round_trip]
        }
        Some(Ok(coordinator)) => [
            answers(coordinator),
            clock(coordinator),
            round_trip(coordinator.round_trip),
        ],
    }
}

fn answers(coordinator: &CoordinatorInfo) -> Finding {
    let phase = crate::table::phase_name(coordinator.phase);
    let found = format!(
        "runs {} with {} ranks: {phase}",
        coordinator.experiment, coordinator.world
    );
    Finding::ok("coordinator", found)
}

/// The measurement is uncertain by half the round trip.
fn clock(coordinator: &CoordinatorInfo) -> Finding {
    let apart = coordinator.ahead_ms.unsigned_abs();
    let uncertain = u64::try_from(coordinator.round_trip.as_millis()).unwrap_or(u64::MAX) / 2;
    let side = if coordinator.ahead_ms < 0 {
        "behind"
    } else {
        "ahead of"
    };
    let found = format!("the coordinator's clock is {apart} ms {side} this machine's");
    if apart.saturating_sub(uncertain) > SKEW_MS {
        let mend = "synchronise both clocks with NTP (check with chronyc tracking); training works anyway, but times in logs will not match. A running coordinator keeps its old time until it is restarted";
        return Finding::warn("clock", found, mend);
    }
    Finding::ok("clock", found)
}

fn round_trip(round_trip: Duration) -> Finding {
    let found = format!(
        "{:.2} ms, the shortest of several calls",
        round_trip.as_secs_f64() * 1e3
    );
    if round_trip > MAX_ROUND_TRIP {
        let mend =
            "keep all machines of a run in one local network, because they exchange gradients at every step";
        return Finding::warn("round-trip", found, mend);
    }
    Finding::ok("round-trip", found)
}
