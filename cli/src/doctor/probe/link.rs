//! Measures the round trip to the coordinator and the difference between the clocks.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, anyhow};
use m2t_common::counted;
use m2t_common::protocol::status::Status;
use m2t_coordinator_client::CoordinatorEndpoint;
use m2t_proto::wire;

const CALLS: usize = 5;
const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct CoordinatorInfo {
    /// Name, size and phase of its run.
    pub(crate) run: String,
    pub(crate) round_trip: Duration,
    /// The coordinator's clock minus this machine's.
    pub(crate) ahead_ms: i64,
}

pub(crate) fn link(coordinator: &CoordinatorEndpoint) -> Result<CoordinatorInfo> {
    let asking = async { tokio::time::timeout(TIMEOUT, query_coordinator(coordinator)).await };
    let seconds = TIMEOUT.as_secs();
    crate::event_loop()?.block_on(asking).map_err(|_| {
        anyhow!("{coordinator} accepts connections, but does not answer within {seconds} s; check that m2t-coordinator listens there")
    })?
}

async fn query_coordinator(coordinator: &CoordinatorEndpoint) -> Result<CoordinatorInfo> {
    let mut client = crate::client::connect(coordinator).await?;

    let mut calls = Vec::new();
    for _ in 0..CALLS {
        let sent = SystemTime::now();
        let begin = Instant::now();
        let answer = client.get(wire::GetRequest {}).await.map_err(|status| {
            let code = status.code();
            let message = status.message();
            anyhow!("{coordinator} answers, but not as a coordinator of this version does ({code:?}: {message}); start m2t-coordinator there")
        })?;
        let round_trip = begin.elapsed();

        let theirs = answer.get_ref().at_unix_ms;
        let status = Status::try_from(answer.into_inner()).map_err(|error| {
            anyhow!("the coordinator at {coordinator} is of another version ({error}); install one build on all machines")
        })?;
        let ranks = counted(status.world.into(), "rank");
        let phase = crate::table::phase_name(status.phase);
        calls.push(CoordinatorInfo {
            run: format!("{} with {ranks}: {phase}", status.experiment),
            round_trip,
            ahead_ms: ahead(theirs, sent, round_trip),
        });
    }

    // The fastest call leaves the least doubt about the moment at which the coordinator read its clock.
    let fastest = calls.into_iter().min_by_key(|call| call.round_trip);
    fastest.context("the coordinator was not called")
}

/// Returns the coordinator's time minus ours in the middle of the call, in milliseconds.
pub(super) fn ahead(theirs: u64, sent: SystemTime, round_trip: Duration) -> i64 {
    let middle = sent.duration_since(UNIX_EPOCH).unwrap_or_default() + round_trip / 2;
    let ours = i64::try_from(middle.as_millis()).unwrap_or(i64::MAX);
    i64::try_from(theirs).unwrap_or(i64::MAX).saturating_sub(ours)
}
