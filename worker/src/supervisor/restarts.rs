//! Delays between a device's failed processes: none after the first failure, then half a second, doubling up
//! to eight seconds. The daemon never gives up; the coordinator counts failures and may make the machine
//! idle.

use std::time::Duration;

use m2t_common::Backoff;

const MAX_DELAY: Duration = Duration::from_secs(8);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), MAX_DELAY);

/// Failures since a process last committed a step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Restarts(u32);

impl Restarts {
    pub(super) fn count(&mut self) {
        self.0 = self.0.saturating_add(1);
    }

    /// Counts a refusal of the input, which the next process would repeat. It waits as long as possible, so
    /// that the coordinator can decide first.
    pub(super) fn count_refusal(&mut self) {
        self.0 = u32::MAX;
    }

    pub(super) fn reset(&mut self) {
        self.0 = 0;
    }

    pub(super) fn is_any(self) -> bool {
        self.0 > 0
    }

    pub(super) fn delay(self) -> Duration {
        match self.0 {
            0 | 1 => Duration::ZERO,
            n => BACKOFF.pause_after(n - 2),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_failure_in_a_row_makes_the_next_wait_longer_up_to_a_bound() {
        let mut restarts = Restarts::default();
        for expected in [0, 0, 500, 1_000, 2_000, 4_000, 8_000, 8_000] {
            assert_eq!(restarts.delay(), Duration::from_millis(expected));
            restarts.count();
        }
        restarts.0 = u32::MAX;
        restarts.count();
        assert_eq!(restarts.delay(), MAX_DELAY);
        restarts.reset();
        restarts.count_refusal();
        assert_eq!(restarts.delay(), MAX_DELAY);
        restarts.reset();
        assert_eq!((restarts.delay(), restarts.is_any()), (Duration::ZERO, false));
    }
}
