//! Counts the work of this process, so that the daemon can tell slow from hung.
//!
//! Layers, gradients, loaded images and written tensors call [`made`].

use std::sync::atomic::{AtomicU64, Ordering};

/// It belongs to the process, because a process trains in one generation at a time.
static MADE: AtomicU64 = AtomicU64::new(0);

/// Counts a piece of work of the current generation.
pub fn made() {
    MADE.fetch_add(1, Ordering::Relaxed);
}

pub fn count() -> u64 {
    MADE.load(Ordering::Relaxed)
}
