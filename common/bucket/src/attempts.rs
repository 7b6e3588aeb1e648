//! The rule by which a request is repeated.
//!
//! Patience is for a store that does not work. It is not spent on waiting for a turn or on pauses that the store asks
//! for, and it begins anew if a busy store serves any other request.

use std::time::{Duration, Instant};

use m2t_common::Backoff;

use crate::error::Failure;
use crate::throttle::{Throttle, unqueued_now};

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
/// A store's wish lengthens a pause by at most so much, as in botocore.
const MOST_WISHED: Duration = Duration::from_secs(5);
/// Even a busy store gets only so many times the patience.
const MOST_PATIENCES: u32 = 12;
const FOREVER: Duration = Duration::from_secs(1 << 32);

/// The attempts at one request.
pub(crate) struct Attempts<'a> {
    throttle: &'a Throttle,
    patience: Duration,
    deadline: Instant,
    last_deadline: Instant,
    /// Of the store, when the last attempt began.
    n_successes: u64,
    backoff: Backoff,
}

impl<'a> Attempts<'a> {
    pub(crate) fn begin(throttle: &'a Throttle, patience: Duration) -> Self {
        let now = unqueued_now();
        let patience = patience.min(FOREVER);
        Self {
            throttle,
            patience,
            deadline: now + patience,
            last_deadline: now + patience * MOST_PATIENCES,
            n_successes: throttle.n_successes(),
            backoff: BACKOFF,
        }
    }

    /// Waits for the next attempt, or returns the failure if there is none.
    pub(crate) fn pause_after(&mut self, failure: Failure) -> Result<(), Failure> {
        let pause = self.next_pause(&failure, unqueued_now()).ok_or(failure)?;
        std::thread::sleep(pause);
        Ok(())
    }

    fn next_pause(&mut self, failure: &Failure, now: Instant) -> Option<Duration> {
        // At random, so that requests that failed together do not return together.
        let own = self.backoff.next_pause().mul_f64(0.5 + fastrand::f64());
        let n_before = std::mem::replace(&mut self.n_successes, self.throttle.n_successes());

        let pause = match failure {
            Failure::Away(_) => own,
            Failure::Busy(_, wish) => {
                if self.n_successes > n_before {
                    self.deadline = now + self.patience;
                }
                wish.unwrap_or_default().clamp(own, own + MOST_WISHED)
            }
            _ => return None,
        };

        self.deadline += pause - own;
        (now + pause <= self.deadline.min(self.last_deadline)).then_some(pause)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    const PATIENCE: Duration = Duration::from_secs(5);

    /// Returns the pauses of a request that always fails at once, while others succeed or not.
    fn pauses(failure: &Failure, do_others_succeed: bool) -> Vec<Duration> {
        let throttle = Throttle::default();
        let mut attempts = Attempts::begin(&throttle, PATIENCE);
        let mut now = unqueued_now();
        let next = || {
            throttle
                .turn()
                .end_with(if do_others_succeed { 200 } else { 503 });
            attempts.next_pause(failure, now).inspect(|pause| now += *pause)
        };
        std::iter::from_fn(next).take(1000).collect()
    }

    #[test]
    fn only_a_busy_store_that_serves_others_gets_more_patience() {
        let away = Failure::Away(String::new());
        let busy = Failure::Busy(String::new(), None);
        for (failure, do_others_succeed, seconds) in
            [(&away, true, 2..6), (&busy, false, 2..6), (&busy, true, 57..61)]
        {
            let all: Duration = pauses(failure, do_others_succeed).iter().sum();
            assert!(seconds.contains(&all.as_secs()), "{failure}: {all:?}");
        }
        assert!(pauses(&Failure::NotFound, true).is_empty());
    }

    #[test]
    fn pauses_are_random_and_follow_a_wish_up_to_a_limit() {
        let first = |wish| pauses(&Failure::Busy(String::new(), wish), false)[0];
        assert!((0..20).map(|_| first(None)).collect::<HashSet<_>>().len() > 10);
        assert_eq!(first(Some(PATIENCE)), PATIENCE);
        assert_eq!(first(Some(Duration::MAX)).as_secs(), 5);
    }
}
