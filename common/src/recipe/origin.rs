//! Where a value of a recipe was written.

use derive_more::Display;
use serde::{Deserialize, Serialize};

/// The layer that set a key, lowest first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Display)]
#[serde(rename_all = "lowercase")]
pub enum ValueOrigin {
    #[display("default")]
    Default,
    #[display("preset {_0}")]
    Preset(String),
    /// No layer set it so: it follows from what the user set, for this reason.
    #[display("{_0}")]
    Followed(String),
    /// m2t chose it for the data, the devices or the pretrained weights, for this reason.
    #[display("{_0}")]
    Chosen(String),
    #[display("{name}, line {line}")]
    File { name: String, line: usize },
    #[display("--set {_0}")]
    Set(String),
    #[display("--world {_0}")]
    World(u32),
}

impl ValueOrigin {
    /// Returns whether the user wrote the value, in a file or on the command line.
    pub fn is_users(&self) -> bool {
        matches!(self, Self::File { .. } | Self::Set(_) | Self::World(_))
    }

    /// Returns the position in the stack. The highest layer wins.
    pub(super) fn precedence(&self) -> u8 {
        match self {
            Self::Default => 0,
            Self::Preset(_) | Self::Followed(_) | Self::Chosen(_) => 1,
            Self::File { .. } => 2,
            Self::Set(_) => 3,
            Self::World(_) => 4,
        }
    }
}
