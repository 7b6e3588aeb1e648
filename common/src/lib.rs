//! The concepts of m2t as types, and the arithmetic on which all its programs must agree.
//!
//! This crate does no I/O, never waits or logs, and does not know tensors. A *rank* is a part of the
//! computation. A *device* is hardware and hosts one or more ranks. Whatever must not depend on hardware is
//! computed here, from the recipe and the step alone.

pub mod access;
mod backoff;
pub mod coordinator_file;
pub mod evaluation;
pub mod gpu;
pub mod ids;
pub mod journal;
pub mod ledger;
pub mod libtorch;
pub mod machine_protocol;
pub mod manifest;
pub mod measures;
pub mod operator_command;
pub mod pace;
pub mod placement;
pub mod random;
pub mod recipe;
pub mod report;
pub mod sample_features;
pub mod sampler;
pub mod schedule;
mod seconds;
pub mod status;
pub mod timeouts;
pub mod torch_info;
pub mod torch_message;
pub mod trainer_protocol;
mod usage_error;
pub mod verdict;
pub mod verification;

use itertools::Itertools;

pub use backoff::Backoff;
pub use gpu::GpuName;
pub use ids::{DeviceId, DeviceIndex, Generation, MachineName, Rank, Step, Timestamp};
pub use placement::{DevicePlacement, Placement};
pub use recipe::Recipe;
pub use usage_error::UsageError;

/// Formats a number of things whose plural is regular: "1 step", "2 steps".
pub fn counted(n: u64, thing: &str) -> String {
    format!("{n} {thing}{}", if n == 1 { "" } else { "s" })
}

/// Lists the first eight items and counts the others. Returns "none" for an empty list.
pub fn some_of(mut items: impl Iterator<Item: std::fmt::Display>) -> String {
    let named = items.by_ref().take(8).join(", ");
    match items.count() {
        0 if named.is_empty() => "none".to_owned(),
        0 => named,
        n => format!("{named} and {n} more"),
    }
}

/// Joins an error and all its causes into one sentence.
pub fn error_chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |cause| cause.source());
    causes.fold(error.to_string(), |text, cause| {
        format!("{text}: {}", cause.to_string().trim())
    })
}
