//! Turns a failure to read a recipe into a message with its layer, its key and a remedy.
//!
//! The default of a key shows what the key accepts, so a new key needs no code here.

use toml::{Table, Value};

use super::duration;
use super::error::RecipeError;
use super::layers::{Layers, leaves, lookup};
use super::nearest::nearest;
use super::presets;
use super::toml_reader::{ReadError, ReadErrorKind};

impl Layers {
    pub(super) fn diagnose(&self, misread: ReadError) -> RecipeError {
        let ReadError { key, fault } = misread;
        let defaults = presets::defaults();
        let origin = self.origin(&key);
        let written = self
            .value(&key)
            .cloned()
            .unwrap_or_else(|| Value::String(String::new()));
        let default = lookup(&defaults, &key);
        match fault {
            ReadErrorKind::UnknownKey => self.unknown(key, &defaults),
            ReadErrorKind::UnknownName(known) => RecipeError::UnknownName {
                nearest: written
                    .as_str()
                    .and_then(|name| nearest(name, known.iter().copied())),
                known,
                origin,
                key,
                value: written.to_string(),
            },
            ReadErrorKind::Type | ReadErrorKind::Other(_) if is_duration(default) => RecipeError::Duration {
                problem: if duration::has_no_unit(&written) {
                    "has no unit"
                } else {
                    "is not a duration"
                },
                meant: duration::suggest(&written),
                origin,
                key,
                value: written.to_string(),
            },
            ReadErrorKind::Type => RecipeError::Type {
                expected: expected(default, &written),
                origin,
                key,
                value: written.to_string(),
            },
            ReadErrorKind::Other(message) => RecipeError::Other { origin, key, message },
        }
    }

    fn unknown(&self, key: String, defaults: &Table) -> RecipeError {
        let origin = self.origin(&key);
        let known = known_keys(defaults);
        let last = |key: &str| key.rsplit('.').next().map(str::to_owned);
        let is_value = self.value(&key).is_some_and(|value| !value.is_table());
        if let Some(belongs) = known.iter().find(|other| is_value && last(other) == last(&key)) {
            return RecipeError::WrongTable {
                origin,
                belongs: belongs.clone(),
                key,
            };
        }
        let tables = defaults.iter().filter(|(_, value)| value.is_table());
        let found = if is_value {
            nearest(&key, known.iter().map(String::as_str))
        } else {
            nearest(&key, tables.map(|(table, _)| table.as_str()))
        };
        RecipeError::UnknownKey {
            origin,
            nearest: found.map(str::to_owned),
            key,
        }
    }
}

fn known_keys(defaults: &Table) -> Vec<String> {
    let keys = leaves(defaults).into_iter().map(|(key, _)| key);
    // `steps` has no default, because it replaces `epochs`.
    keys.chain(["steps".to_owned()]).collect()
}

/// Returns the recipe key that an option names: `--weight-decay` is `weight_decay`, `--hue` is `augment.hue`,
/// `--lr` is `lr256`.
pub fn key_of_option(option: &str) -> Option<String> {
    let name = option.strip_prefix("--")?.replace('-', "_");
    let is_named = |key: &String| {
        let last = key.rsplit('.').next().unwrap_or_default();
        [key, last, last.trim_end_matches(|c: char| c.is_ascii_digit())].contains(&name.as_str())
    };
    known_keys(&presets::defaults()).into_iter().find(is_named)
}

fn is_duration(default: Option<&Value>) -> bool {
    default
        .and_then(Value::as_str)
        .is_some_and(|text| duration::parse(text).is_some())
}

/// Describes the values that a key with this default accepts.
fn expected(default: Option<&Value>, written: &Value) -> String {
    match default {
        Some(Value::Table(_)) => "a table, with its keys below its name in brackets".to_owned(),
        Some(Value::Float(number)) => format!("a number, such as {}", Value::Float(*number)),
        Some(Value::Array(pair)) if pair.len() == 2 => {
            format!("a pair of numbers, such as {}", Value::Array(pair.clone()))
        }
        Some(Value::Array(numbers)) if numbers.iter().any(Value::is_float) => {
            format!(
                "a list of {} numbers, such as {}",
                numbers.len(),
                Value::Array(numbers.clone())
            )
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
