//! Which steps count, and what is known of their results.

pub(crate) mod desync;
pub(crate) mod evaluations;
pub(crate) mod progress;
pub(crate) mod samples;
pub(crate) mod steps;
pub(crate) mod verification;
