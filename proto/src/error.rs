//! Errors in messages received over the wire.

use std::fmt::Display;

/// A message that cannot be converted. The field is written `Message.field`.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum WireError {
    #[error("field {field} of the message is missing; the sender speaks another protocol")]
    Missing { field: &'static str },
    #[error("field {field} of the message is not valid: {problem}")]
    Invalid { field: &'static str, problem: String },
}

pub(crate) fn required<T>(value: Option<T>, field: &'static str) -> Result<T, WireError> {
    value.ok_or(WireError::Missing { field })
}

pub(crate) fn invalid(field: &'static str, problem: impl Display) -> WireError {
    let problem = problem.to_string();
    WireError::Invalid { field, problem }
}
