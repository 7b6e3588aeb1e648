//! The concepts of m2t as types, and the arithmetic on which all its programs must agree.
//!
//! This crate does no I/O, and never waits or logs. A *rank* is a part of the
//! computation. A *device* is hardware and hosts one or more ranks. Whatever must not depend on hardware is
//! computed here, from the recipe and the step alone.
//!
//! It has five subjects. Each builds only on those above it:
//!
//! | module | subject |
//! | --- | --- |
//! | [`network`] | the encoders, which are the crate `m2t-network` |
//! | [`recipe`] | the settings of a run, and what follows from them: schedule, order of samples, timeouts |
//! | [`quality`] | accuracies, and the verdict on a run |
//! | [`protocol`] | the messages between the programs |
//! | [`records`] | the journal and the ledger |

pub mod ids;
pub mod note;
pub mod protocol;
pub mod quality;
pub mod recipe;
pub mod records;
pub mod upgrade;

mod backoff;
mod seconds;

use std::time::Duration;

use itertools::Itertools;
use thiserror::Error;

pub use backoff::Backoff;
pub use ids::{DeviceId, DeviceIndex, Generation, MachineName, Rank, Step, Timestamp};
pub use m2t_network as network;
pub use protocol::gpu::GpuName;
pub use protocol::placement::{DevicePlacement, Placement};
pub use recipe::Recipe;
pub use recipe::slice::Slice;

/// Options or input that were refused before anything started. The program exits with code 2.
#[derive(Debug, PartialEq, Eq, Error)]
#[error("{0}")]
pub struct UsageError(String);

impl UsageError {
    /// `problem` is one sentence: what is wrong, where, and what to do.
    pub fn new(problem: impl Into<String>) -> Self {
        Self(problem.into())
    }

    pub fn of(error: impl std::error::Error) -> Self {
        Self(error_chain(&error))
    }
}

/// Formats a [`UsageError`], as `anyhow!` formats other errors.
#[macro_export]
macro_rules! usage {
    ($($message:tt)+) => { $crate::UsageError::new(format!($($message)+)) };
}

/// Returns early with a [`UsageError`], as `bail!` does with other errors.
#[macro_export]
macro_rules! refuse {
    ($($message:tt)+) => { return Err($crate::usage!($($message)+).into()) };
}

/// Escapes text for Markdown. An underscore within a word is no markup.
pub fn as_markdown(text: &str) -> String {
    let chars = Vec::from_iter(text.chars());
    let is_word = |place: Option<usize>| {
        place
            .and_then(|place| chars.get(place))
            .is_some_and(|c| c.is_alphanumeric())
    };

    let mut escaped = String::new();
    for (place, &c) in chars.iter().enumerate() {
        if "\\`*[]<>|&~$".contains(c)
            || (c == '_' && !(is_word(place.checked_sub(1)) && is_word(Some(place + 1))))
        {
            escaped.push('\\');
        }
        escaped.push(if c.is_control() { ' ' } else { c });
    }
    escaped
}

/// Formats a number of things whose plural is regular: "1 step", "2 steps".
pub fn counted(n: u64, thing: &str) -> String {
    format!("{n} {thing}{}", if n == 1 { "" } else { "s" })
}

/// Formats a duration in its two largest units: "3 min 20 s".
pub fn span(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let hours = seconds / 3600;
    let minutes = seconds / 60 % 60;
    match (hours, minutes) {
        (0, 0) => format!("{:.1} s", duration.as_secs_f64()),
        (0, _) => format!("{minutes} min {} s", seconds % 60),
        (..48, _) => format!("{hours} h {minutes} min"),
        _ => format!("{} d {} h", hours / 24, hours % 24),
    }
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
