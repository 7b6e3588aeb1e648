//! `[loss_options]`: the numbers of a user's loss, as keys of the recipe.

use itertools::Itertools;
use toml::{Table, Value};

use super::layers::Layers;
use super::loss_function::KEY;
use super::validate::Validator;
use super::{LossFunction, RecipeError, ValueOrigin};

const OPTIONS: &str = "loss_options";

/// Gives `[loss_options]` exactly the keys of the loss. Those of a loss that the run had `before` do not pass to another.
///
/// Returns a sentence on each option of a recipe without such a loss. They count as idle, because a continued run may yet bring one.
pub(super) fn settle(layers: &mut Layers, before: &Layers) -> Result<Vec<String>, RecipeError> {
    let function = LossFunction::parse(layers.text(KEY)).ok();
    let has_function = function.is_some();
    let keys = function
        .filter(|_| layers.text("loss").starts_with("function"))
        .map(|own| own.keys)
        .unwrap_or_default();
    let is_replaced = layers.text(KEY) != before.text(KEY);
    let check = Validator(layers);

    let mut settled = Vec::new();
    let mut idle = Vec::new();
    let written = layers
        .value(OPTIONS)
        .and_then(Value::as_table)
        .cloned()
        .unwrap_or_default();
    for (name, value) in written {
        let key = format!("{OPTIONS}.{name}");
        let origin = layers.origin(&key);
        let Some((_, default)) = keys.iter().find(|(own, _)| *own == name) else {
            if origin.is_users() && origin.precedence() >= layers.origin(KEY).precedence() {
                let known = keys.iter().map(|(name, _)| name).join(", ");
                let known = if known.is_empty() { "none" } else { &known };
                match check.refuse(&key, &[], format!("is no number of this loss, which has {known}")) {
                    Err(error) if !has_function => idle.push(error.to_string()),
                    refusal => refusal?,
                }
            }
            continue;
        };

        let value = match value {
            _ if origin == ValueOrigin::Stored && is_replaced => continue,
            Value::Integer(whole) if default.is_f64() => Value::Float(whole as f64),
            Value::Float(_) if !default.is_f64() => {
                check.refuse(&key, &[], "must be a whole number")?;
                continue;
            }
            value => value,
        };
        settled.push((key, value, origin));
    }

    layers.table.remove(OPTIONS);
    let defaults = Table::from_iter(keys.into_iter().filter_map(|(name, default)| {
        let value = default
            .as_i64()
            .map(Value::from)
            .or(default.as_f64().map(Value::from));
        Some((name, value?))
    }));
    if !defaults.is_empty() {
        layers.lay(Table::from_iter([(OPTIONS.to_owned(), defaults.into())]), |_| {
            ValueOrigin::Default
        });
    }
    for (key, value, origin) in settled {
        layers.put(&key, value, &origin);
    }
    Ok(idle)
}
