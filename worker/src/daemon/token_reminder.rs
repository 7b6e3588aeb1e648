//! Shows the coordinator, at intervals, the token with which this daemon would reconnect.
//!
//! A stream outlives the token that opened it. Only a new connection tells whether the token's file was renewed since,
//! and the coordinator's metrics warn before one expires that was not.

use m2t_common::protocol::access::{REMINDER_INTERVAL, Role};
use m2t_proto::wire::GetRequest;
use m2t_proto::wire::status_client::StatusClient;
use tokio::time::{sleep, timeout};

use crate::endpoint::CoordinatorEndpoint;

pub(super) async fn remind(coordinator: CoordinatorEndpoint) {
    loop {
        sleep(REMINDER_INTERVAL).await;
        if let Ok(Err(error)) = timeout(REMINDER_INTERVAL, show_token(&coordinator)).await {
            tracing::debug!("could not show the token to the coordinator: {error:#}");
        }
    }
}

async fn show_token(coordinator: &CoordinatorEndpoint) -> anyhow::Result<()> {
    let connection = coordinator.connect(&[Role::Worker]).await?;
    StatusClient::new(connection.channel).get(GetRequest {}).await?;
    Ok(())
}
