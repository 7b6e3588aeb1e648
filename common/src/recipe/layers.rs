//! TOML tables laid over each other, with the origin of each key.
//!
//! The layers do not depend on the meaning of keys, except that `epochs` and `steps` replace each other.

use std::collections::BTreeMap;

use itertools::Itertools;
use toml::de::DeTable;
use toml::{Table, Value};

use super::suggestion::choices;
use super::{Base, Recipe, RecipeError, Request, ValueOrigin, key, loss_function, presets};
use crate::upgrade;

/// Bytes of an experiment file or a `recipe.json`.
pub const MAX_FILE: u64 = 1 << 20;
/// Keys of one layer. A recipe has about 200.
const MAX_KEYS: usize = 1_000;
/// Values of a list.
const MAX_VALUES: usize = 10_000;

#[derive(Clone, Default)]
pub(super) struct Layers {
    /// Every key, with its value in the highest layer that has it.
    pub(super) table: Table,
    /// Origin of each key. Dots separate tables.
    pub(super) origins: BTreeMap<String, ValueOrigin>,
    /// See [`crate::Recipe::base`].
    pub(super) base: Option<String>,
}

impl Layers {
    pub(super) fn of_defaults() -> Self {
        let mut layers = Self::default();
        layers.lay(presets::defaults().clone(), |_| ValueOrigin::Default);
        layers.base = Some(String::new());
        layers
    }

    /// Keys that the recipe lacks get their defaults.
    pub(super) fn of_stored(recipe: &Recipe) -> Self {
        let mut layers = Self::of_defaults();
        layers.lay(recipe.table(), |_| ValueOrigin::Stored);
        layers
    }

    /// Adds the preset or file that a request names, `--set` and `--world`, of which later ones win.
    pub(super) fn request(&mut self, request: &Request) -> Result<(), RecipeError> {
        let former = self.clone();
        match &request.base {
            Base::Preset(name) => self.preset(name)?,
            Base::Experiment { name, toml } => self.experiment(name, toml)?,
            Base::ByWorld(choice) if self.origin(key::world.name) != ValueOrigin::Stored => {
                self.preset(choice.preset)?;
            }
            Base::ByWorld(_) | Base::Automatic => {}
        }

        request.sets.iter().try_for_each(|set| self.set(set))?;
        if let Some(world) = request.world {
            self.put(
                key::world.name,
                i64::from(world).into(),
                &ValueOrigin::World(world),
            );
        }
        self.select_method(&former);
        Ok(())
    }

    /// Returns nothing unless the key has a text.
    pub(super) fn text(&self, key: &str) -> &str {
        self.value(key).and_then(Value::as_str).unwrap_or_default()
    }

    /// Returns the keys that the user has set.
    pub(super) fn users_keys(&self) -> impl Iterator<Item = &String> {
        let given = self.origins.iter().filter(|(_, origin)| origin.is_users());
        given
            .map(|(key, _)| key)
            .filter(|key| !self.value(key).is_some_and(Value::is_table))
    }

    /// Adds a preset on top. If the layers have one already, it adds only what differs between the two.
    fn preset(&mut self, name: &str) -> Result<(), RecipeError> {
        let Some(table) = Self::keys_of_preset(name) else {
            let choices = choices(name, &presets::complete_recipes());
            return Err(RecipeError::Argument(format!(
                "no preset is called {name:?}; {choices} (`m2t recipe` lists them; an experiment file's name ends in .toml)"
            )));
        };
        let Some(former) = self.base.replace(name.to_owned()) else {
            return Ok(());
        };

        let former = Self::keys_of_preset(&former).unwrap_or_default();
        for (key, _) in leaves(&former).into_iter().chain(leaves(&table)) {
            let value = lookup(&table, &key).or(lookup(presets::defaults(), &key));
            if let Some(value) = value.filter(|value| lookup(&former, &key) != Some(value)) {
                self.put(&key, value.clone(), &ValueOrigin::Preset(name.to_owned()));
            }
        }
        Ok(())
    }

    /// Adds an experiment file on top, after the preset that it names as its base.
    fn experiment(&mut self, name: &str, toml: &str) -> Result<(), RecipeError> {
        let at = |position: usize| ValueOrigin::File {
            name: format!("{name}.toml"),
            line: 1 + toml.bytes().take(position).filter(|&byte| byte == b'\n').count(),
        };
        let refuse = |error: toml::de::Error| {
            let cause = error.message().lines().join(", ");
            let advice = "write one key and its value per line, as in batch = 1024";
            let origin = at(error.span().unwrap_or_default().start);
            RecipeError::at(origin, format!("this is not TOML: {cause}; {advice}"))
        };

        let document = DeTable::parse(toml).map_err(refuse)?;
        let mut own: Table = toml.parse().map_err(refuse)?;
        check_size(&own, at(0))?;
        // An earlier release may have printed the file.
        upgrade::recipe::keys(&mut own);
        let origin = |key: &str| at(position(document.get_ref(), key).unwrap_or(0));

        if let Some(base) = own.remove("base") {
            let refuse = |problem| RecipeError::at(origin("base"), problem);
            let problem =
                format!("base = {base} must be the name of a preset, as in base = \"8x_v100_100e\"");
            let base = base.as_str().ok_or_else(|| refuse(problem))?;
            self.preset(base).map_err(|error| refuse(error.to_string()))?;
        }

        check_length(own.get("steps").zip(own.get("epochs")), origin("steps"))?;
        self.lay(own, origin);
        Ok(())
    }

    fn set(&mut self, text: &str) -> Result<(), RecipeError> {
        let Some(table) = parse_set(text) else {
            return Err(RecipeError::Argument(format!(
                "--set {text:?} is not of the form key=value, as in --set batch=1024 or --set augment.hue=0.05"
            )));
        };
        if table.contains_key("base") {
            let problem = "only an experiment file can have a base; name the preset itself, and set the keys that differ with --set";
            return Err(RecipeError::at(ValueOrigin::Set(text.to_owned()), problem));
        }

        let (key, _) = text.split_once('=').unwrap_or_default();
        check_size(&table, ValueOrigin::Set(key.to_owned()))?;

        // The text of a loss belongs to the layer that has named its file.
        let loss = table.get(loss_function::KEY).and_then(Value::as_str);
        let origin = match self.origin(loss_function::KEY) {
            named if named.is_users() && loss.is_some_and(loss_function::is_text) => named,
            _ => ValueOrigin::Set(text.trim().to_owned()),
        };
        let was_set = |key| matches!(self.origin(key), ValueOrigin::Set(_));
        let length = |key| table.get(key).or(self.value(key).filter(|_| was_set(key)));
        check_length(length("steps").zip(length("epochs")), origin.clone())?;

        self.lay(table, |_| origin.clone());
        Ok(())
    }

    /// Sets one key. Dots separate tables.
    pub(super) fn put(&mut self, key: &str, value: Value, origin: &ValueOrigin) {
        let entry = |key: &str, value| Table::from_iter([(key.to_owned(), value)]);
        let table = match key.split_once('.') {
            Some((name, key)) => entry(name, entry(key, value).into()),
            None => entry(key, value),
        };
        self.lay(table, |_| origin.clone());
    }

    /// Dots separate tables.
    pub(super) fn remove(&mut self, key: &str) {
        upgrade::recipe::take(&mut self.table, key);
    }

    /// Returns the origin of `key`, or of the first key in the table of that name.
    pub(super) fn origin(&self, key: &str) -> ValueOrigin {
        let is_within = |other: &str| {
            other
                .strip_prefix(key)
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
        };
        let first = self.origins.iter().find(|(other, _)| is_within(other));
        first.map_or(ValueOrigin::Default, |(_, origin)| origin.clone())
    }

    pub(super) fn value(&self, key: &str) -> Option<&Value> {
        lookup(&self.table, key)
    }

    pub(super) fn lay(&mut self, above: Table, origin: impl Fn(&str) -> ValueOrigin) {
        for (key, other) in [("epochs", "steps"), ("steps", "epochs")] {
            if above.contains_key(key) {
                self.table.remove(other);
                self.origins.remove(other);
            }
        }

        lay_over(&mut self.table, above, "", &mut |key| {
            let within = format!("{key}.");
            self.origins.retain(|other, _| !other.starts_with(&within));
            self.origins.insert(key.to_owned(), origin(key));
        });
    }
}

fn check_size(layer: &Table, origin: ValueOrigin) -> Result<(), RecipeError> {
    let is_long = |value: &Value| value.as_array().is_some_and(|list| list.len() > MAX_VALUES);
    let problem = if n_keys(layer) > MAX_KEYS {
        format!("it has more keys than the limit of {MAX_KEYS}; `m2t recipe 8x_v100_100e` prints all keys")
    } else if let Some((key, _)) = leaves(layer).iter().find(|(_, value)| is_long(value)) {
        format!("{key} has more values than the limit of {MAX_VALUES}; shorten it")
    } else {
        return Ok(());
    };
    Err(RecipeError::at(origin, problem))
}

/// Counts tables too.
fn n_keys(table: &Table) -> usize {
    table.len()
        + table
            .values()
            .filter_map(Value::as_table)
            .map(n_keys)
            .sum::<usize>()
}

/// Refuses two lengths of a run in one layer. A length in a higher layer replaces that of a lower one.
fn check_length(both: Option<(&Value, &Value)>, origin: ValueOrigin) -> Result<(), RecipeError> {
    let Some((steps, epochs)) = both else {
        return Ok(());
    };
    let problem =
        format!("steps = {steps} and epochs = {epochs} both say how long the run is; write one of the two");
    Err(RecipeError::at(origin, problem))
}

/// Returns the value of a key in which dots separate tables.
pub(super) fn lookup<'a>(table: &'a Table, key: &str) -> Option<&'a Value> {
    match key.split_once('.') {
        None => table.get(key),
        Some((first, rest)) => lookup(table.get(first)?.as_table()?, rest),
    }
}

/// Returns all keys that hold a value, in order. Dots separate tables.
pub(super) fn leaves(table: &Table) -> Vec<(String, Value)> {
    let mut found = Vec::new();
    for (key, value) in table {
        match value {
            Value::Table(inner) => {
                let inner = leaves(inner).into_iter();
                found.extend(inner.map(|(rest, value)| (format!("{key}.{rest}"), value)));
            }
            value => found.push((key.clone(), value.clone())),
        }
    }
    found
}

fn lay_over(below: &mut Table, above: Table, prefix: &str, wrote: &mut impl FnMut(&str)) {
    for (key, value) in above {
        let path = format!("{prefix}{key}");
        // Two tables are merged. Anything else is replaced.
        if !(value.is_table() && below.get(&key).is_some_and(Value::is_table)) {
            wrote(&path);
            below.insert(key.clone(), Value::Table(Table::new()));
        }
        match (&mut below[&key], value) {
            (Value::Table(below), Value::Table(above)) => lay_over(below, above, &format!("{path}."), wrote),
            (old, value) => *old = value,
        }
    }
}

/// Parses `a.b=value` into a table. A value that is not TOML is taken as text, so quotes may be left out.
pub(super) fn parse_set(text: &str) -> Option<Table> {
    let (key, value) = text.split_once('=')?;
    let key = key.trim();
    let value = value.trim();
    let is_bare =
        |part: &str| !part.is_empty() && part.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    if !key.split('.').all(is_bare) || value.is_empty() || value.contains('\n') {
        return None;
    }

    // This key is also accepted without its table.
    let key = if key == "ledger" { "run.ledger" } else { key };
    let parse = |value: &str| format!("{key} = {value}").parse().ok();
    parse(value).or_else(|| parse(&Value::from(value).to_string()))
}

/// Returns the byte at which a document has `key`. Dots separate tables, unless the document quotes them.
fn position(table: &DeTable<'_>, key: &str) -> Option<usize> {
    if let Some((key, _)) = table.get_key_value(key) {
        return Some(key.span().start);
    }
    let (first, rest) = key.split_once('.')?;
    position(table.get(first)?.get_ref().as_table()?, rest)
}
