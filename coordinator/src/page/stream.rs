//! The status as server-sent events: `status` on each change and every few seconds, `over` at the end.

use std::convert::Infallible;
use std::time::Duration;

use axum::Extension;
use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse;
use axum::response::sse::{Event, Sse};
use m2t_common::protocol::access::Permission;
use m2t_common::protocol::status::Status;
use tokio::sync::mpsc::{self, error::SendError};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;

use super::{Answer, App, refuse};
use crate::connections::ActiveRequest;

const MIN_SEND_INTERVAL: Duration = Duration::from_millis(250);
/// Below the time that watchers get for the last status.
const LARGE_RUN_INTERVAL: Duration = Duration::from_millis(750);
/// After a longer silence, the page reports that the coordinator is gone.
const MAX_SEND_INTERVAL: Duration = Duration::from_secs(5);

pub(super) async fn stream(app: App, request: Extension<ActiveRequest>, headers: HeaderMap) -> Answer {
    let Ok(permit) = app.watchers.clone().try_acquire_owned() else {
        let reason = "too many clients watch the run already; poll /api/status instead";
        return Err(refuse(StatusCode::SERVICE_UNAVAILABLE, reason));
    };

    let (watcher, events) = mpsc::channel(1);
    tokio::spawn(send_statuses(app, headers, watcher));
    let events = ReceiverStream::new(events).map(move |event| {
        // Dropping the stream frees the watcher's permit, and allows the connection to be evicted.
        let _held = (&permit, &request);
        Ok::<_, Infallible>(event)
    });
    Ok(Sse::new(events).into_response())
}

async fn send_statuses(
    app: App,
    headers: HeaderMap,
    watcher: mpsc::Sender<Event>,
) -> Result<(), SendError<Event>> {
    let mut published = app.run.subscribe().await;
    // A stream must not outlive the session that opened it.
    while app.guard.role(&headers, Permission::Watch).is_ok() {
        let status = event(&published.borrow_and_update());
        let pause = pause_after(&published.borrow());
        watcher.send(status).await?;
        tokio::time::sleep(pause).await;

        let is_over = tokio::select! {
            changed = published.changed() => changed.is_err(),
            () = tokio::time::sleep(MAX_SEND_INTERVAL) => false,
            () = watcher.closed() => break,
        };
        if is_over {
            let last = event(&published.borrow());
            watcher.send(last).await?;
            // Browsers ignore an event without data.
            let over = Event::default().event("over").data("the run has ended");
            return watcher.send(over).await;
        }
    }
    Ok(())
}

/// The status of a large run is long, and the page may be at the end of a slow tunnel.
fn pause_after(status: &Status) -> Duration {
    let n_devices: usize = status.machines.iter().map(|machine| machine.devices.len()).sum();
    Duration::from_millis(n_devices as u64).clamp(MIN_SEND_INTERVAL, LARGE_RUN_INTERVAL)
}

fn event(status: &Status) -> Event {
    let json = serde_json::to_string(status).expect("a status is plain data");
    Event::default().event("status").data(json)
}
