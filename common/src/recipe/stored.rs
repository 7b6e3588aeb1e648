//! A recipe as runs store it, its digest, and its differences from another. All of them have the keys that users type.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use serde_json::{Value, json};
use toml::Table;

use super::keys::Key;
use super::layers::{Layers, lookup};
use super::{Recipe, RecipeDigest, ValueOrigin, loss_function};
use crate::upgrade;

/// The fields of a recipe that are no keys.
pub(super) const NO_KEYS: [&str; 4] = ["name", "base", "measured", "history"];

impl Serialize for Recipe {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Self::serialize(self, serializer)
    }
}

/// Reads the recipe of any release. Keys that are newer than it get their defaults.
impl<'de> Deserialize<'de> for Recipe {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut stored = Table::deserialize(deserializer)?;
        upgrade::recipe::stored(&mut stored);
        if let Some(lacking) = ["batch", "augment", "run"]
            .iter()
            .find(|key| !stored.contains_key(**key))
        {
            return Err(de::Error::missing_field(lacking));
        }

        let mut layers = Layers::of_defaults();
        layers.lay(stored, |_| ValueOrigin::Stored);
        Self::deserialize(toml::Value::Table(layers.table))
            .map_err(|error| de::Error::custom(error.message()))
    }
}

impl Recipe {
    /// Returns all keys with their values. Dots separate tables. A user's loss has only its name and digest.
    pub fn keys(&self) -> BTreeMap<String, Value> {
        flat(json!(self))
    }

    /// Like [`Self::keys`], with the whole loss, so that another recipe can take them.
    pub(super) fn whole_keys(&self) -> BTreeMap<String, Value> {
        let mut keys = self.keys();
        keys.remove("stores_frozen_state");
        if let Some(label) = keys.get_mut(loss_function::KEY) {
            *label = json!(self.training.loss_function);
        }
        keys
    }

    /// Returns the keys that decide the result, with their values.
    pub fn result_keys(&self) -> BTreeMap<String, Value> {
        let mut keys = self.keys();
        keys.retain(|key, _| self.decides_result(key));
        keys
    }

    pub fn digest(&self) -> RecipeDigest {
        self.digest_of(|_| true)
    }

    /// Returns the digest that was written beside this recipe, which was read from `stored`.
    pub(crate) fn digest_as_stored(&self, stored: &Table) -> RecipeDigest {
        match upgrade::recipe::nested_digest(stored) {
            Some(digest) => RecipeDigest(digest),
            None => self.digest_of(|key| lookup(stored, key).is_some()),
        }
    }

    fn digest_of(&self, is_covered: impl Fn(&str) -> bool) -> RecipeDigest {
        let mut keys = self.result_keys();
        keys.retain(|key, _| is_covered(key));
        let json = serde_json::to_vec(&keys).expect("a recipe is plain data");
        RecipeDigest(blake3::hash(&json).to_hex().to_string())
    }

    /// Returns the keys that decide the result and differ, sorted, as (key, own value, other value).
    pub fn differences(&self, other: &Self) -> Vec<(String, String, String)> {
        let [mine, theirs] = [self, other].map(Self::keys);
        let keys: BTreeSet<_> = mine.keys().chain(theirs.keys()).collect();

        let shown = |value: Option<&Value>| value.map_or("unset".to_owned(), Value::to_string);
        keys.into_iter()
            .filter(|key| mine.get(*key) != theirs.get(*key))
            .filter(|key| self.decides_result(key) || other.decides_result(key))
            .map(|key| (key.clone(), shown(mine.get(key)), shown(theirs.get(key))))
            .collect()
    }

    /// Whether a run must keep `key`.
    fn decides_result(&self, key: &str) -> bool {
        Key::of(key).is_kept() && self.idle_by(key).is_none()
    }
}

/// Like [`Recipe::keys`], for a stored recipe that this release may not be able to read.
pub fn stored_keys(mut stored: Table) -> BTreeMap<String, Value> {
    upgrade::recipe::stored(&mut stored);
    flat(json!(stored))
}

fn flat(recipe: Value) -> BTreeMap<String, Value> {
    let mut keys = BTreeMap::new();
    let Value::Object(fields) = recipe else {
        return keys;
    };

    for (name, value) in fields {
        match value {
            _ if NO_KEYS.contains(&name.as_str()) => {}
            Value::Object(table) => keys.extend(
                table
                    .into_iter()
                    .map(|(key, value)| (format!("{name}.{key}"), value)),
            ),
            Value::String(text) if name == loss_function::KEY => {
                keys.insert(name, loss_function::label(&text).into());
            }
            value => drop(keys.insert(name, value)),
        }
    }
    keys
}
