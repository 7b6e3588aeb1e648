//! Reasons why a fake trainer leaves its group early.

use std::fmt::Display;

#[derive(Debug)]
pub(super) enum GroupExit {
    Quiesced,
    /// A peer is lost.
    Broken(String),
    /// The trainer itself failed.
    Failed(anyhow::Error),
}

impl GroupExit {
    pub(super) fn broken(what: &str, error: &impl Display) -> Self {
        Self::Broken(format!("{what}: {error}"))
    }
}

impl From<anyhow::Error> for GroupExit {
    fn from(error: anyhow::Error) -> Self {
        Self::Failed(error)
    }
}
