//! Why a program refuses to start.

use thiserror::Error;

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
        Self(crate::error_chain(&error))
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
