//! A recipe with the origin of each value.

use derive_more::Display;
use serde::{Deserialize, Serialize};
use toml::Value;

use super::keys::Key;
use super::{Recipe, RecipeError, loss_function};

#[derive(Clone, Debug, PartialEq)]
pub struct ResolvedRecipe {
    pub recipe: Recipe,
    /// All keys in the order of the defaults. Written as lines of TOML, they resolve to the same recipe.
    pub entries: Vec<ResolvedEntry>,
    /// The keys for pretrained weights, as values of `--set`. A new run records them in `init.json`.
    pub for_weights: Vec<String>,
    /// A sentence on each key that the user has changed, although it has no effect.
    pub(super) idle: Vec<String>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct ResolvedEntry {
    /// Dots separate tables: `augment.hue`.
    pub key: String,
    pub value: Value,
    pub origin: ValueOrigin,
}

/// The layer that set a key, lowest first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Display)]
#[serde(rename_all = "lowercase")]
pub enum ValueOrigin {
    #[display("default")]
    Default,
    /// The run has begun with it.
    #[display("stored in recipe.json")]
    Stored,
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
    /// An entry of `[inputs]`.
    #[display("no setting; describes an input of the run")]
    Input,
}

impl ResolvedRecipe {
    /// Refuses the keys that the user has changed, although they have no effect. Only a recipe for which all facts are known shows that.
    pub fn refuse_idle_keys(&self) -> Result<(), RecipeError> {
        match self.idle.is_empty() {
            true => Ok(()),
            false => Err(RecipeError::Argument(self.idle.join("; also, "))),
        }
    }

    pub fn origin(&self, key: &Key) -> &ValueOrigin {
        let entry = self.entries.iter().find(|entry| entry.key == key.name);
        entry.map_or(&ValueOrigin::Default, |entry| &entry.origin)
    }

    /// Returns the reason for the value of `key`, if m2t chose it.
    pub fn reason(&self, key: &Key) -> Option<&str> {
        match self.origin(key) {
            ValueOrigin::Chosen(reason) => Some(reason),
            _ => None,
        }
    }

    /// Returns a line for each key that gave way to those of the user, or to the data.
    pub fn followed(&self) -> impl Iterator<Item = String> {
        let own = self
            .entries
            .iter()
            .filter(|entry| matches!(entry.origin, ValueOrigin::Followed(_)));
        own.map(|ResolvedEntry { key, value, origin }| format!("{key} = {value} ({origin})"))
    }

    /// Returns the keys that m2t chose for the data, the devices or the pretrained weights, as `key=value`.
    pub fn chosen(&self) -> impl Iterator<Item = String> {
        let own = self
            .entries
            .iter()
            .filter(|entry| matches!(entry.origin, ValueOrigin::Chosen(_)));
        own.map(|ResolvedEntry { key, value, .. }| {
            format!("{key}={}", loss_function::shown(key, value.clone()))
        })
    }
}

impl ResolvedEntry {
    /// Returns the value as TOML, with small numbers as people write them: 1e-6.
    pub fn value_text(&self) -> String {
        match self.value {
            Value::Float(number) if number != 0.0 && number.abs() < 1e-3 => format!("{number:e}"),
            ref other => other.to_string(),
        }
    }
}

impl ValueOrigin {
    /// Returns whether the user wrote the value, in a file or on the command line.
    pub fn is_users(&self) -> bool {
        matches!(self, Self::File { .. } | Self::Set(_) | Self::World(_))
    }

    /// Whether it is a run's `automatic.toml`.
    pub(super) fn is_generated(&self) -> bool {
        matches!(self, Self::File { name, .. } if name.strip_suffix(".toml") == Some(super::presets::AUTOMATIC))
    }

    /// Returns the position in the stack. The highest layer wins.
    pub(super) fn precedence(&self) -> u8 {
        match self {
            Self::Default | Self::Stored | Self::Input => 0,
            Self::Preset(_) | Self::Followed(_) | Self::Chosen(_) => 1,
            Self::File { .. } => 2,
            Self::Set(_) => 3,
            Self::World(_) => 4,
        }
    }
}
