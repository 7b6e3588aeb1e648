//! Between two runs of a daemon that stays.
//!
//! The coordinator that has sent the machine away may still listen: it completes its mirror, or has refused this machine and
//! trains on others. It would send the daemon away again and again, so the daemon first waits until it has gone. A connection is
//! never replaced, so the one of the farewell tells that coordinator from its successor.

use std::time::Duration;

use m2t_common::protocol::machine::RunOutcome;
use m2t_coordinator_client::Channel;
use m2t_proto::wire;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use wire::status_client::StatusClient;

use super::{DaemonEnding, DaemonEvent};
use crate::supervisor::{ExitReason, Input};

/// A coordinator closes its stream right after the farewell. Without a farewell, the stream's task does not end.
const STREAM_END: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Waits until the coordinator of the run that has ended for `reason` is gone. A drain or a signal ends the daemon instead.
pub(super) async fn wait(
    reason: ExitReason,
    stream: JoinHandle<Option<Channel>>,
    inbox: &mut UnboundedReceiver<DaemonEvent>,
) -> DaemonEnding {
    match &reason {
        ExitReason::Run(RunOutcome::Drained | RunOutcome::Interrupted) => return DaemonEnding::Exit(reason),
        ExitReason::Run(RunOutcome::Finished) => tracing::info!("the run finished; waiting for the next one"),
        ExitReason::Run(RunOutcome::Stopped) => {
            tracing::info!("the run was stopped; waiting for the next one");
        }
        ExitReason::Run(RunOutcome::Failed | RunOutcome::Halted | RunOutcome::Refused) => {
            tracing::warn!("the run failed, and the coordinator's log says why; waiting for the next one");
        }
        ExitReason::Refused { reason } => {
            tracing::error!("refused: {reason}; waiting for the next run, or for a restart of this worker");
        }
    }

    tokio::select! {
        () = coordinator_gone(stream) => DaemonEnding::NextRun,
        () = stop_request(inbox) => DaemonEnding::Exit(ExitReason::Run(RunOutcome::Interrupted)),
    }
}

async fn coordinator_gone(stream: JoinHandle<Option<Channel>>) {
    let farewell = timeout(STREAM_END, stream).await;
    // The pause also keeps a daemon that ends at once from spinning.
    sleep(POLL_INTERVAL).await;

    if let Ok(Ok(Some(channel))) = farewell {
        let mut client = StatusClient::new(channel);
        while client.get(wire::GetRequest {}).await.is_ok() {
            sleep(POLL_INTERVAL).await;
        }
    }
}

async fn stop_request(inbox: &mut UnboundedReceiver<DaemonEvent>) {
    while let Some(event) = inbox.recv().await {
        if matches!(event, DaemonEvent::Input(Input::StopRequested)) {
            return;
        }
    }
}
