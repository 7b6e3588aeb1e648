//! Limits the requests that wait for a store's answer, as TCP limits its packets.
//!
//! ```text
//!  503 or 429 ──► half as many as are waiting, once for all requests that were sent together
//!  as many other answers as the limit ──► one more
//! ```
//! Pauses between attempts are not enough: dozens of threads that each pause briefly still overload the store.

use std::cell::Cell;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Above what the threads of a process ask for, so it costs nothing while the store keeps up.
const MOST: usize = 256;

thread_local! {
    /// For how long this thread has waited for its turns.
    static QUEUED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

#[derive(Default)]
pub(crate) struct Throttle {
    state: Mutex<State>,
    has_room: Condvar,
}

/// The permission for one request, until it is dropped.
pub(crate) struct Turn<'a> {
    throttle: &'a Throttle,
    n_cuts_before: u64,
    /// `None` until the store has answered.
    status: Option<u16>,
}

struct State {
    limit: usize,
    n_waiting: usize,
    /// Since the limit last changed.
    n_answers: usize,
    n_cuts: u64,
    n_successes: u64,
}

/// Returns the time on a clock that stands still while this thread waits for a turn.
pub(crate) fn unqueued_now() -> Instant {
    Instant::now() - QUEUED.get()
}

impl Throttle {
    /// Waits until another request may be sent.
    pub(crate) fn turn(&self) -> Turn<'_> {
        let began = Instant::now();
        let is_full = |state: &mut State| state.n_waiting >= state.limit;
        let state = self.has_room.wait_while(self.lock(), is_full);
        let mut state = state.unwrap_or_else(PoisonError::into_inner);
        QUEUED.set(QUEUED.get() + began.elapsed());

        state.n_waiting += 1;
        Turn {
            throttle: self,
            n_cuts_before: state.n_cuts,
            status: None,
        }
    }

    /// Counts the requests of all threads that the store has served.
    pub(crate) fn n_successes(&self) -> u64 {
        self.lock().n_successes
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Turn<'_> {
    pub(crate) fn end_with(mut self, status: u16) {
        self.status = Some(status);
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let mut state = self.throttle.lock();
        state.n_successes += u64::from(matches!(self.status, Some(200..300)));

        if !matches!(self.status, Some(429 | 503)) {
            state.n_answers += 1;
            if state.n_answers >= state.limit {
                state.limit = MOST.min(state.limit + 1);
                state.n_answers = 0;
                self.throttle.has_room.notify_one();
            }
        } else if self.n_cuts_before == state.n_cuts {
            state.limit = (state.limit.min(state.n_waiting) / 2).max(1);
            state.n_answers = 0;
            state.n_cuts += 1;
        }

        state.n_waiting -= 1;
        self.throttle.has_room.notify_one();
    }
}

impl Default for State {
    fn default() -> Self {
        Self {
            limit: MOST,
            n_waiting: 0,
            n_answers: 0,
            n_cuts: 0,
            n_successes: 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_halves_once_a_round_and_grows_by_one() {
        let throttle = Throttle::default();
        let round = |n_requests: usize, status: u16| {
            let turns: Vec<Turn<'_>> = (0..n_requests).map(|_| throttle.turn()).collect();
            turns.into_iter().for_each(|turn| turn.end_with(status));
            throttle.lock().limit
        };
        assert_eq!(round(64, 200), MOST);
        assert_eq!(round(64, 503), 32);
        assert_eq!(round(32, 429), 16);
        assert_eq!(round(16, 404), 17);
        assert_eq!(round(1, 503), 1);
        assert_eq!(round(1, 200), 2);
    }
}
