//! `[loss_options]`: the numbers of a loss's program, as keys of the recipe.

use itertools::Itertools;
use serde_json::Number;
use toml::Value;

use super::layers::Layers;
use super::validate::{Validator, violation};
use super::{LossFunction, Method, Recipe, RecipeError, Training, ValueOrigin, key};

const OPTIONS: &str = key::loss_options.key.name;

/// Gives `[loss_options]` exactly the options of the loss of the `given` recipe. A run that has begun had the loss of `before`.
///
/// Returns a sentence on each option of a recipe without such a loss. They count as idle, because a continued run may yet bring one.
pub(super) fn settle(
    layers: &mut Layers,
    given: &Recipe,
    before: &Recipe,
) -> Result<Vec<String>, RecipeError> {
    let function = LossFunction::parse(&given.training.loss_function).ok();
    let defaults = function.as_ref().filter(|_| given.method().has_program());
    let defaults = defaults.map_or(&[][..], |function| &function.keys);
    let inherited = inherited(&before.training, &given.training);
    let check = Validator(layers);

    let mut idle = Vec::new();
    let mut settled = Vec::new();
    for (name, default) in defaults {
        let origin = layers.origin(&key_of(name));
        let is_set = origin != ValueOrigin::Stored || inherited.iter().any(|(own, _)| own == name);
        let Some(number) = given.training.loss_options.get(name).filter(|_| is_set) else {
            settled.push((key_of(name), value_of(default), ValueOrigin::Default));
            continue;
        };

        let value = match number.as_f64() {
            Some(number) if default.is_f64() => Value::Float(number),
            _ if number.is_f64() => return Err(check.entry(&key_of(name), "must be a whole number")),
            _ => value_of(number),
        };
        let bounds = given
            .method()
            .about()
            .bounds
            .get(name)
            .filter(|_| origin.is_users());
        if let Some(problem) = bounds.and_then(|[low, high]| violation(&(*low..=*high), &value)) {
            return Err(check.entry(&key_of(name), problem));
        }
        settled.push((key_of(name), value, origin));
    }

    // The options of a lower layer's loss give way with it.
    let of_loss = layers.origin(key::loss_function.name).precedence();
    for name in given.training.loss_options.keys() {
        let origin = layers.origin(&key_of(name));
        if defaults.iter().all(|(own, _)| own != name) && origin.is_users() && origin.precedence() >= of_loss
        {
            let known = defaults.iter().map(|(name, _)| name).join(", ");
            let known = if known.is_empty() { "none" } else { &known };
            let error = check.entry(
                &key_of(name),
                format!("is no number of this loss, which has {known}"),
            );
            if function.is_some() {
                return Err(error);
            }
            idle.push(error.to_string());
        }
    }

    layers.remove(OPTIONS);
    for (key, value, origin) in settled {
        layers.put(&key, value, &origin);
    }
    Ok(idle)
}

/// Lets the key `temperature` set the loss's option of that name. A printed recipe has both, and then the option counts.
pub(super) fn take_temperature(layers: &mut Layers, before: &Layers) -> Option<()> {
    let name = key::temperature.name;
    let origin = layers.origin(name);
    let of_option = layers.origin(&key_of(name));
    let is_above_option = !of_option.is_users() || origin.precedence() > of_option.precedence();
    let is_for_loss = origin.precedence() >= layers.origin(key::loss.name).precedence();
    let has_program = Method::of_name(layers.text(key::loss.name))?.has_program();
    if !(has_program && origin.is_users() && is_above_option && is_for_loss) {
        return None;
    }

    // For a loss with several temperatures, `settle` refuses the option, and lists them.
    let is_typed = matches!(origin, ValueOrigin::Set(_));
    let options = LossFunction::parse(layers.text(key::loss_function.name))
        .ok()?
        .keys;
    if options
        .iter()
        .any(|(own, _)| own == name || (is_typed && own.ends_with(name)))
    {
        layers.put(&key_of(name), layers.value(name)?.clone(), &origin);
        layers.put(name, before.value(name)?.clone(), &before.origin(name));
    }
    Some(())
}

/// Returns the options that pass from one loss to the next: all to the same program, and to an edited one of the same name those that
/// somebody has set.
pub(super) fn inherited(earlier: &Training, later: &Training) -> Vec<(String, Value)> {
    let [Ok(before), Ok(now)] = [earlier, later].map(|own| LossFunction::parse(&own.loss_function)) else {
        return Vec::new();
    };
    let is_default = |option: &(String, Number)| before.keys.contains(option);
    let options = earlier.loss_options.clone().into_iter();
    let kept = options.filter(|option| before == now || (before.name == now.name && !is_default(option)));
    kept.map(|(name, number)| (name, value_of(&number))).collect()
}

pub(super) fn key_of(option: &str) -> String {
    format!("{OPTIONS}.{option}")
}

fn value_of(number: &Number) -> Value {
    let whole = number.as_i64().map(Value::from);
    whole.unwrap_or(number.as_f64().unwrap_or_default().into())
}
