//! Publishes the status to those who watch the run.
//!
//! Building a status takes a pass over all devices, and the driver wakes for nearly every message. It is therefore
//! built only while somebody watches, and at intervals. Whoever asks for the status gets a new one from the driver.

use std::time::Duration;

use m2t_common::protocol::status::Status;
use tokio::sync::watch;
use tokio::time::Instant;

/// Least time between two statuses.
const INTERVAL: Duration = Duration::from_millis(200);

pub(crate) struct Publisher {
    /// One of its receivers belongs to the server, and watches nothing.
    status: watch::Sender<Status>,
    not_before: Instant,
}

impl Publisher {
    pub(crate) fn new(status: watch::Sender<Status>) -> Self {
        let not_before = Instant::now();
        Self { status, not_before }
    }

    /// Returns how long a change waits until it is published; `None` if nobody watches.
    pub(crate) fn delay(&self) -> Option<Duration> {
        let is_watched = self.status.receiver_count() > 1;
        is_watched.then(|| self.not_before.saturating_duration_since(Instant::now()))
    }

    pub(crate) fn publish(&mut self, status: Status) {
        self.status.send_replace(status);
        self.not_before = Instant::now() + INTERVAL;
    }
}
