//! A value that m2t gives a key because the user left it open, with the reason.

use derive_more::Display;
use serde::Serialize;
use toml::Value;

#[derive(Clone, Debug, PartialEq, Display)]
#[display("{key} = {value} ({reason})")]
pub struct Choice {
    /// Dots separate tables.
    pub key: String,
    pub value: Value,
    pub reason: String,
}

impl Choice {
    pub fn new(key: &str, value: impl Serialize, reason: &str) -> Self {
        Self {
            key: key.to_owned(),
            value: Value::try_from(value).expect("a choice is a number, a text or a list"),
            reason: reason.to_owned(),
        }
    }

    /// Returns the choice as a value of `--set`.
    pub fn as_set(&self) -> String {
        format!("{}={}", self.key, self.value)
    }
}
