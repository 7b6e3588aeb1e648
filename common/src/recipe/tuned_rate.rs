//! Carries a learning rate from the batch at which it was tuned to another.

const TUNED_BATCH: f64 = 64.0;

/// Returns the `lr256` of a peak rate that is `tuned` at a batch of 64. The rate grows with the root of the batch, to
/// twice as much.
pub(super) fn lr256(tuned: f64, batch: u64) -> f64 {
    let peak = tuned * (batch as f64 / TUNED_BATCH).sqrt().min(2.0);
    rounded(peak * 256.0 / batch as f64)
}

/// Keeps four decimals, because people read the chosen values.
pub(super) fn rounded(value: f64) -> f64 {
    (value * 1e4).round() / 1e4
}
