//! Time for the state machines. It is monotonic, so that setting the system clock does not make machines count as lost.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use m2t_common::Timestamp;

/// Unix time at the start, plus the monotonic time since then.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    unix_at_start: Duration,
    start: Instant,
}

impl Clock {
    pub fn start() -> Self {
        Self {
            unix_at_start: SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default(),
            start: Instant::now(),
        }
    }

    pub fn now(&self) -> Timestamp {
        Timestamp(0).after(self.unix_at_start + self.start.elapsed())
    }

    /// Returns the milliseconds by which the time of day is ahead. They change with a suspend, and when the system clock is set.
    pub fn lag(&self) -> i64 {
        Self::start()
            .now()
            .0
            .cast_signed()
            .saturating_sub(self.now().0.cast_signed())
    }

    /// Returns the time left until `moment`; zero if it has passed.
    pub fn until(&self, moment: Timestamp) -> Duration {
        moment.since(self.now())
    }
}
