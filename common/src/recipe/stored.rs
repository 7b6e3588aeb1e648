//! A recipe as runs store it, its digest, and its differences from another. All of them have the keys that users type.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use serde_json::{Value, json};
use toml::Table;

use super::history::first_format;
use super::keys::Key;
use super::layers::{Layers, leaves, lookup};
use super::{Inputs, Recipe, RecipeDigest, ValueOrigin, loss_function};
use crate::upgrade;

/// The fields of a recipe that no layer sets.
const NO_KEYS: [&str; 4] = ["name", "base", "measured", "history"];

impl Serialize for Recipe {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Self::serialize(self, serializer)
    }
}

/// Reads the recipe of any release. Keys that are newer than it get their defaults.
impl<'de> Deserialize<'de> for Recipe {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut stored = Table::deserialize(deserializer)?;
        first_format::upgrade(&mut stored);
        upgrade::recipe::stored(&mut stored);
        if let Some(lacking) = ["batch", "augment", "run"]
            .iter()
            .find(|key| !stored.contains_key(**key))
        {
            return Err(de::Error::missing_field(lacking));
        }

        let mut layers = Layers::of_defaults();
        layers.lay(stored, |_| ValueOrigin::Stored);
        let read = Self::deserialize(toml::Value::Table(layers.table));
        let mut recipe = read.map_err(|error| de::Error::custom(error.message()))?;
        recipe.name_method();
        Ok(recipe)
    }
}

impl Recipe {
    /// Returns all keys with their values. Dots separate tables. A loss's program has only its name and digest.
    pub fn keys(&self) -> BTreeMap<String, Value> {
        flat(&self.table())
    }

    pub fn keys_where(&self, is_meant: impl Fn(&Key) -> bool) -> BTreeMap<String, Value> {
        let mut keys = self.keys();
        keys.retain(|name, _| Key::find(name).is_some_and(&is_meant));
        keys
    }

    /// Returns the keys that decide the result, with their values.
    pub fn result_keys(&self) -> BTreeMap<String, Value> {
        self.keys_where(|key| key.is_kept() && key.idle_in(self).is_none())
    }

    /// Returns the key whose value leaves the key of this name without an effect, if any does.
    pub fn idle_by(&self, name: &str) -> Option<&'static Key> {
        Key::find(name)?.idle_in(self)
    }

    pub fn digest(&self) -> RecipeDigest {
        digest_of(&self.result_keys())
    }

    /// Returns the digest that was written beside this recipe, which was read from `stored`.
    pub(crate) fn digest_as_stored(&self, stored: &Table) -> RecipeDigest {
        if let Some(digest) = upgrade::recipe::nested_digest(stored) {
            return RecipeDigest(digest);
        }
        let mut keys = self.result_keys();
        keys.retain(|key, _| lookup(stored, key).is_some());
        keys.extend(upgrade::recipe::replaced_keys(stored));
        digest_of(&keys)
    }

    /// Returns the keys and the inputs as a file has them: numbers in the type of their key, durations in their largest unit.
    pub(super) fn table(&self) -> Table {
        let mut table = Table::try_from(self).expect("a recipe is plain data");
        table.retain(|key, _| !NO_KEYS.contains(&key));
        table
    }

    /// Returns the keys that decide the result and differ, sorted, as (key, own value, other value).
    pub fn differences(&self, other: &Self) -> Vec<(String, String, String)> {
        let [mine, theirs] = [self, other].map(Self::keys);
        let deciding: BTreeSet<_> = [self, other]
            .into_iter()
            .flat_map(|own| own.result_keys().into_keys())
            .collect();

        let shown = |value: Option<&Value>| value.map_or("unset".to_owned(), Value::to_string);
        deciding
            .into_iter()
            .filter(|key| mine.get(key) != theirs.get(key))
            .map(|key| (key.clone(), shown(mine.get(&key)), shown(theirs.get(&key))))
            .collect()
    }

    /// Returns the names of all keys that differ, whatever they affect.
    pub fn changed_keys(&self, other: &Self) -> Vec<String> {
        let theirs = other.keys();
        let changed = self
            .keys()
            .into_iter()
            .filter(|(key, value)| theirs.get(key) != Some(value));
        changed.map(|(key, _)| key).collect()
    }

    /// Returns the recipe with the keys of `layers`, which are those of stored recipes.
    pub(super) fn with_keys(&self, layers: Layers) -> Option<Self> {
        let mut table = layers.table;
        table.insert("name".to_owned(), self.name.clone().into());
        Some(Self {
            base: self.base.clone(),
            measured: self.measured,
            history: self.history.clone(),
            ..table.try_into().ok()?
        })
    }
}

/// Like [`Recipe::keys`], for a stored recipe that this release may not be able to read.
pub fn stored_keys(mut stored: Table) -> BTreeMap<String, Value> {
    upgrade::recipe::stored(&mut stored);
    stored.retain(|key, _| !NO_KEYS.contains(&key));
    flat(&stored)
}

fn flat(table: &Table) -> BTreeMap<String, Value> {
    let keys = leaves(table)
        .into_iter()
        .filter(|(name, _)| !name.starts_with(Inputs::PREFIX));
    keys.map(|(name, value)| (name.clone(), json!(loss_function::shown(&name, value))))
        .collect()
}

fn digest_of(keys: &BTreeMap<String, Value>) -> RecipeDigest {
    let json = serde_json::to_vec(keys).expect("a recipe is plain data");
    RecipeDigest(blake3::hash(&json).to_hex().to_string())
}
