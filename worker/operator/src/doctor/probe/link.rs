//! Measures the round trip to the coordinator and the difference between the clocks.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use m2t_common::access::Permission;
use m2t_common::status::Status;
use m2t_proto::wire;
use m2t_worker::endpoint::CoordinatorEndpoint;
use wire::status_client::StatusClient;

use super::super::super::status::channel;
use super::super::system_info::CoordinatorInfo;

const CALLS: usize = 5;
const TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn link(coordinator: &CoordinatorEndpoint) -> Result<CoordinatorInfo, String> {
    let runtime = crate::event_loop().map_err(|error| format!("{error:#}"))?;
    runtime.block_on(async {
        let asked = tokio::time::timeout(TIMEOUT, query_coordinator(coordinator)).await;
        asked.unwrap_or_else(|_| {
            let seconds = TIMEOUT.as_secs();
            Err(format!(
                "{coordinator} accepts connections, but does not answer within {seconds} s; check that m2t-coordinator listens there"
            ))
        })
    })
}

async fn query_coordinator(coordinator: &CoordinatorEndpoint) -> Result<CoordinatorInfo, String> {
    let channel = channel(coordinator, Permission::Watch)
        .await
        .map_err(|error| format!("{error:#}"))?;
    let mut client = StatusClient::new(channel);
    let mut best: Option<CoordinatorInfo> = None;
    for _ in 0..CALLS {
        let (sent, begin) = (SystemTime::now(), Instant::now());
        let answer = client.get(wire::GetRequest {}).await;
        let round_trip = begin.elapsed();
        let answer = answer.map_err(|status| {
            format!(
                "{coordinator} answers, but not as a coordinator of this version does ({:?}: {}); start m2t-coordinator there",
                status.code(),
                status.message()
            )
        })?;
        let theirs = answer.get_ref().at_unix_ms;
        let status = Status::try_from(answer.into_inner()).map_err(|error| {
            format!("the coordinator at {coordinator} is of another version ({error}); install one build on all machines")
        })?;
        if best.as_ref().is_none_or(|best| round_trip < best.round_trip) {
            best = Some(CoordinatorInfo {
                experiment: status.experiment,
                phase: status.phase,
                world: status.world,
                round_trip,
                ahead_ms: ahead(theirs, sent, round_trip),
            });
        }
    }
    best.ok_or_else(|| "the coordinator was not called".to_owned())
}

/// Returns the coordinator's time minus ours in the middle of the call, in milliseconds.
pub(super) fn ahead(theirs: u64, sent: SystemTime, round_trip: Duration) -> i64 {
    let middle = sent.duration_since(UNIX_EPOCH).unwrap_or_default() + round_trip / 2;
    let ours = i64::try_from(middle.as_millis()).unwrap_or(i64::MAX);
    i64::try_from(theirs).unwrap_or(i64::MAX).saturating_sub(ours)
}
