//! A recipe with the origin of each value.

use toml::Value;

use super::Recipe;
use super::choice::Choice;
use super::origin::ValueOrigin;

#[derive(Clone, Debug, PartialEq)]
pub struct ResolvedRecipe {
    pub recipe: Recipe,
    /// All keys in the order of the defaults. Written as lines of TOML, they resolve to the same recipe.
    pub entries: Vec<ResolvedEntry>,
    /// The keys for pretrained weights, as values of `--set`. A new run records them in `init.json`.
    pub for_weights: Vec<String>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct ResolvedEntry {
    /// Dots separate tables: `augment.hue`.
    pub key: String,
    pub value: Value,
    pub origin: ValueOrigin,
}

impl ResolvedRecipe {
    /// Returns the keys that gave way to those of the user, or to the data.
    pub fn followed(&self) -> impl Iterator<Item = Choice> {
        self.entries.iter().filter_map(|entry| match &entry.origin {
            ValueOrigin::Followed(reason) => Some(Choice::new(&entry.key, &entry.value, reason)),
            _ => None,
        })
    }

    /// Returns the keys that m2t chose for the data, the devices or the pretrained weights.
    pub fn chosen(&self) -> impl Iterator<Item = Choice> {
        self.entries.iter().filter_map(|entry| match &entry.origin {
            ValueOrigin::Chosen(reason) => Some(Choice::new(&entry.key, &entry.value, reason)),
            _ => None,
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
