//! How good an encoder is: its accuracies, the measures that need no labels, and the verdict on both.

pub mod evaluation;
pub mod measures;
pub mod verdict;
