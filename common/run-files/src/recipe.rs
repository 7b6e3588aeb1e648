//! `recipe.json`: the resolved recipe of a run, and its differences from the defaults.
//!
//! A recipe that this release cannot read is shown with the keys of its file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use m2t_common::recipe::MAX_FILE;
use m2t_common::recipe::keys::Key;
use m2t_common::recipe::stored_keys;
use m2t_common::{Recipe, UsageError, usage};
use serde_json::Value;

pub const RECIPE: &str = "recipe.json";

#[derive(Clone, Debug, PartialEq)]
pub struct RecipeRecord {
    pub name: String,
    /// All keys except the name, written as in an experiment file.
    pub keys: BTreeMap<String, String>,
    /// `None` if this version cannot parse the recipe.
    pub recipe: Option<Recipe>,
}

/// A key that differs between recipes or from the default.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct KeyDifference {
    pub key: String,
    /// `None` if this version does not know the key.
    pub default: Option<String>,
    /// The value in each recipe; `None` if the recipe lacks the key.
    pub values: Vec<Option<String>>,
}

impl KeyDifference {
    /// Whether the key cannot change the result of the run.
    pub fn is_operation(&self) -> bool {
        Key::find(&self.key).is_some_and(|key| !key.is_kept() && !key.changes_weights())
    }
}

impl RecipeRecord {
    pub fn parse(bytes: &[u8]) -> serde_json::Result<Self> {
        let object: serde_json::Map<String, Value> = serde_json::from_slice(bytes)?;
        let name = object.get("name").and_then(Value::as_str).unwrap_or("unnamed");
        let recipe: Option<Recipe> = serde_json::from_slice(bytes).ok();
        let keys = match &recipe {
            Some(recipe) => recipe.keys(),
            None => stored_keys(serde_json::from_slice(bytes)?),
        };
        Ok(Self {
            name: name.to_owned(),
            keys: written(keys),
            recipe,
        })
    }

    /// Returns the record of [`Recipe::public`]. Of a recipe that cannot be read, no key of `[run]` is known to be public.
    pub fn public(&self) -> Self {
        let recipe = self.recipe.as_ref().map(Recipe::public);
        let mut stored = self.keys.clone();
        stored.retain(|key, _| !key.starts_with("run."));
        Self {
            name: recipe
                .as_ref()
                .map(|recipe| recipe.name.clone())
                .unwrap_or_default(),
            keys: recipe.as_ref().map_or(stored, |recipe| written(recipe.keys())),
            recipe,
        }
    }

    /// Returns the keys in which `records` differ from each other or from the defaults. Those that cannot
    /// change the result come last.
    pub fn differences(records: &[&Self]) -> Vec<KeyDifference> {
        let defaults = written(Recipe::default().keys());
        let keys: BTreeSet<&String> = records.iter().flat_map(|record| record.keys.keys()).collect();
        let each = keys.into_iter().map(|key| KeyDifference {
            key: key.clone(),
            default: defaults.get(key).cloned(),
            values: records.iter().map(|one| one.keys.get(key).cloned()).collect(),
        });

        let mut differences: Vec<KeyDifference> = each
            .filter(|difference| difference.values.iter().any(|value| *value != difference.default))
            .collect();
        differences.sort_by_key(|difference| (difference.is_operation(), difference.key.contains('.')));
        differences
    }
}

/// Reads a `recipe.json` of any release.
pub fn read_recipe(file: &Path) -> Result<Recipe, UsageError> {
    let read = m2t_system::read_at_most(file, MAX_FILE).and_then(|text| Ok(serde_json::from_slice(&text)?));
    read.map_err(|error| usage!("cannot read {}: {error}", file.display()))
}

/// Writes the values as in an experiment file, with texts unquoted.
fn written(keys: BTreeMap<String, Value>) -> BTreeMap<String, String> {
    let text = |value| match value {
        Value::String(text) => text,
        other => other.to_string(),
    };
    keys.into_iter().map(|(key, value)| (key, text(value))).collect()
}
