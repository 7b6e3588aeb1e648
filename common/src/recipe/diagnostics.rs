//! Turns a failure to read a recipe into a message with its layer, its key and a remedy.
//!
//! The default of a key shows what the key accepts, so a new key needs no code here.

use toml::{Table, Value};

use super::keys::Key;
use super::layers::{Layers, lookup};
use super::suggestion::{choices, nearest};
use super::toml_reader::{ReadError, TomlReader};
use super::{Recipe, RecipeError, ValueOrigin, duration, key, presets};

/// What other programs call some keys.
const SYNONYMS: [(&Key, &[&str]); 5] = [
    (
        &key::pixels.key,
        &[
            "image_size",
            "img_size",
            "input_size",
            "crop_size",
            "resolution",
            "size",
        ],
    ),
    (&key::arch.key, &["model", "backbone", "encoder", "architecture"]),
    (
        &key::augment::quarter_turn_p.key,
        &["rotation", "rotate", "rotation_p", "rotate_p"],
    ),
    (&key::lr256.key, &["learning_rate", "base_lr"]),
    (&key::run::loader_threads.key, &["num_workers", "workers"]),
];

/// Further unknown keys that a message lists.
const MAX_NAMED: usize = 8;

/// Returns a recipe without a name.
pub(super) fn read(layers: &Layers) -> Result<Recipe, RecipeError> {
    parse(layers.table.clone()).map_err(|error| {
        let wrong = wrong_keys(layers);
        let Some((key, error)) = wrong.first() else {
            return RecipeError::Argument(format!("the recipe cannot be read: {error}"));
        };
        diagnose(layers, key, error, &wrong[1..])
    })
}

fn parse(mut table: Table) -> Result<Recipe, ReadError> {
    if !table
        .keys()
        .all(|name| is_table(name) || Key::all().any(|key| key.name == name && !name.contains('.')))
    {
        return Err(ReadError::UnknownKey);
    }
    table.insert("name".to_owned(), "".into());
    Recipe::deserialize(TomlReader(&Value::Table(table)))
}

fn is_table(name: &str) -> bool {
    let has_keys = Key::all().any(|key| key.name.split_once('.').is_some_and(|(table, _)| table == name));
    has_keys || [key::backbone.name, key::loss_options.name, "inputs"].contains(&name)
}

/// Serde does not tell where in a flattened struct it failed, so this reads each changed key alone, over the defaults.
fn wrong_keys(layers: &Layers) -> Vec<(String, ReadError)> {
    let fault = |name: &str, value: Value| {
        let mut alone = Layers::of_defaults();
        alone.put(name, value, &ValueOrigin::Default);
        parse(alone.table).err()
    };

    let mut wrong = Vec::new();
    for (name, value) in &layers.table {
        let n_before = wrong.len();
        for (key, value) in value.as_table().filter(|_| is_table(name)).into_iter().flatten() {
            let key = format!("{name}.{key}");
            if lookup(presets::defaults(), &key) != Some(value) {
                let error =
                    fault(&key, value.clone()).filter(|error| !matches!(error, ReadError::Missing(_)));
                wrong.extend(error.map(|error| (key, error)));
            }
        }

        let default = presets::defaults().get(name);
        if wrong.len() == n_before
            && default != Some(value)
            && let Some(error) = fault(name, value.clone())
        {
            // A key that takes names lists them for a value of any type.
            let has_names = matches!(error, ReadError::Type) && default.is_some_and(Value::is_str);
            let of_name = fault(name, "".into()).filter(|_| has_names);
            wrong.push((name.clone(), of_name.unwrap_or(error)));
        }
    }
    wrong
}

/// Names the unknown keys among the `others` too, so that one attempt shows them all.
fn diagnose(layers: &Layers, key: &str, error: &ReadError, others: &[(String, ReadError)]) -> RecipeError {
    let origin = layers.origin(key);
    let written = layers.value(key).cloned().unwrap_or_else(|| Value::from(""));
    let default = lookup(presets::defaults(), key);
    let is_duration = default
        .and_then(Value::as_str)
        .and_then(duration::parse)
        .is_some();

    // The order of the arms matters: a duration has a message of its own for any error but an unknown key or name.
    let problem = match error {
        ReadError::UnknownKey => {
            let mut text = unknown_key(key, layers.value(key));
            for (other, _) in others
                .iter()
                .filter(|(_, error)| matches!(error, ReadError::UnknownKey))
                .take(MAX_NAMED)
            {
                text += &format!(
                    " (also {}: {})",
                    layers.origin(other),
                    unknown_key(other, layers.value(other))
                );
            }
            text
        }
        ReadError::Missing(name) => format!("the table [{key}] lacks the key `{name}`"),
        ReadError::UnknownName(known) => {
            let choices = choices(written.as_str().unwrap_or_default(), known);
            let problem = format!("{key} = {written} is not known; {choices}");
            return RecipeError::UnknownName {
                origin,
                problem,
                known,
            };
        }
        _ if is_duration => wrong_duration(key, &written),
        ReadError::Type if [key::run::annotations.name, key::run::ignore_classes.name].contains(&key) => {
            format!("{key} = {written} must be a list of texts in quotes, such as [\"11\"]")
        }
        ReadError::Type if key == key::loss_function.name => {
            format!("{key} = {written} must be the name of a method or the path of a file")
        }
        ReadError::Type | ReadError::Other(_) if key.starts_with(key::loss_options.name) => {
            format!("{key} = {written} must be a number")
        }
        ReadError::Type => format!("{key} = {written} must be {}", expected(default, &written)),
        ReadError::Other(message) => format!("{key}: {message}"),
    };
    RecipeError::at(origin, problem)
}

fn unknown_key(key: &str, written: Option<&Value>) -> String {
    let known = known_keys();
    let has_same_name = |other: &&String| other.rsplit('.').next() == key.rsplit('.').next();

    let meant = if written.is_none_or(Value::is_table) {
        nearest(key, known.iter().filter_map(|key| Some(key.split_once('.')?.0)))
    } else if let Some(meant) = known.iter().find(has_same_name) {
        return match meant.split_once('.') {
            Some((table, _)) => format!("`{key}` is in the wrong table; it belongs in [{table}]: {meant}"),
            None => format!("`{key}` is in the wrong table; it belongs above the first table: {meant}"),
        };
    } else {
        synonym(key).or_else(|| nearest(key, known.iter().map(String::as_str)))
    };

    match meant {
        Some(meant) => format!("there is no key `{key}`; did you mean `{meant}`?"),
        None => format!("there is no key `{key}`; `m2t recipe 8x_v100_100e` prints all keys"),
    }
}

fn synonym(name: &str) -> Option<&'static str> {
    let name = name.strip_prefix("augment.").unwrap_or(name);
    let (key, _) = SYNONYMS.iter().find(|(_, others)| others.contains(&name))?;
    Some(key.name)
}

fn wrong_duration(key: &str, written: &Value) -> String {
    let meant = match duration::suggest(written) {
        Some(meant) => format!("{meant:?}"),
        None => "\"10s\", or another number of ms, s, m, h or d".to_owned(),
    };

    if duration::has_no_unit(written) {
        return format!("{key} = {written} has no unit; write {key} = {meant}");
    }
    format!("{key} = {written} is not a duration; write {key} = {meant}")
}

/// Leaves out the keys that a start fills in.
fn known_keys() -> Vec<String> {
    let is_usual = |name: &str| {
        [key::steps.name, key::loss_function.name].contains(&name)
            || lookup(presets::defaults(), name).is_some()
    };
    Key::all()
        .filter(|key| is_usual(key.name))
        .map(|key| key.name.to_owned())
        .collect()
}

/// Returns the recipe key that an option names: `--weight-decay` is `weight_decay`, `--hue` is `augment.hue`,
/// `--lr` is `lr256`.
pub fn key_of_option(option: &str) -> Option<String> {
    let name = option.strip_prefix("--")?.replace('-', "_");
    let is_named = |key: &String| {
        let last = key.rsplit('.').next().unwrap_or_default();
        [key, last, last.trim_end_matches(|c: char| c.is_ascii_digit())].contains(&name.as_str())
    };

    let known = known_keys().into_iter().find(is_named);
    known.or_else(|| synonym(&name).map(str::to_owned))
}

/// Describes the values that a key with this default accepts.
fn expected(default: Option<&Value>, written: &Value) -> String {
    // The order of the arms matters: they go from the most specific description to the most general.
    match default {
        Some(Value::Table(_)) => "a table, with its keys below its name in brackets".to_owned(),
        Some(number @ Value::Float(_)) => format!("a number, such as {number}"),
        Some(pair @ Value::Array(items)) if items.len() == 2 => format!("a pair of numbers, such as {pair}"),
        Some(list @ Value::Array(items)) if items.iter().any(Value::is_float) => {
            format!("a list of {} numbers, such as {list}", items.len())
        }
        Some(Value::Array(_)) => "a list of whole numbers, such as [60, 80]".to_owned(),
        Some(Value::Boolean(_)) => "true or false".to_owned(),
        Some(Value::String(text)) => format!("text, such as {text:?}"),
        _ if written.as_integer().is_some_and(|number| number < 0) => {
            "a whole number, not a negative one".to_owned()
        }
        _ if written.is_integer() => format!("a whole number of at most {}", u32::MAX),
        _ => "a whole number".to_owned(),
    }
}
