//! Checks of a recipe whose types are right. Errors name the layer.

use std::ops::RangeInclusive;

use toml::Value;

use super::keys::{Key, PIXELS};
use super::layers::{Layers, leaves};
use super::{Recipe, RecipeError, Training, ValueOrigin, loss_function};

pub(super) type Checked = Result<(), RecipeError>;

impl Recipe {
    /// Checks the numbers that decide the result, in a recipe that was read from a file and not resolved. The error is
    /// a clause that names the setting.
    pub fn check_bounds(&self) -> Result<(), String> {
        for (key, value) in leaves(&self.table()) {
            if let Some(problem) = problem_of(&key, &value).filter(|_| !key.starts_with("run.")) {
                return Err(format!("{key} = {value} {problem}"));
            }
        }

        self.check_function()
            .map_err(|problem| format!("the value of loss_function {problem}"))?;
        if let Some((key, problem)) = self.training.views.misfit(&self.model, self.training.pixels) {
            return Err(format!("the value of {} {problem}", key.name));
        }
        if self.model.summary().is_none() && self.model.arch == crate::network::Arch::Backbone {
            return Err("arch = \"backbone\" lacks the table of its backbone".to_owned());
        }

        let Training { batch, world, .. } = self.training;
        if self.training.batch_per_rank() < 2 || !batch.is_multiple_of(world) {
            return Err(format!(
                "batch = {batch} must be a multiple of world = {world}, and at least twice as much"
            ));
        }
        Ok(())
    }
}

/// Returns what is wrong if the value, or a number in its list, lies outside the bounds.
pub(super) fn violation(bounds: &RangeInclusive<f64>, value: &Value) -> Option<String> {
    let must = if value.is_array() {
        "must hold numbers"
    } else {
        "must lie"
    };
    // No range contains NaN.
    let is_within = numbers(value).iter().all(|number| bounds.contains(number));
    (!is_within).then(|| format!("{must} between {} and {}", bounds.start(), bounds.end()))
}

fn problem_of(name: &str, value: &Value) -> Option<String> {
    let key = Key::find(name)?;
    let bounds = match name.strip_prefix("backbone.") {
        Some("pixels") => &PIXELS,
        Some("width" | "n_tensors" | "longest_name") => &(1.0..=1e5),
        Some("n_parameters" | "n_channels" | "n_bytes") => &(0.0..=1e11),
        _ => &key.bounds,
    };

    violation(bounds, value).or(match numbers(value)[..] {
        [from, to] if from > to && key.is_range => Some(format!(
            "runs backwards; write the smaller number first, as in [{to}, {from}]"
        )),
        _ => None,
    })
}

fn numbers(value: &Value) -> Vec<f64> {
    let values = value
        .as_array()
        .map_or(std::slice::from_ref(value), Vec::as_slice);
    let number = |value: &Value| value.as_float().or(value.as_integer().map(|n| n as f64));
    values.iter().filter_map(number).collect()
}

pub(super) struct Validator<'a>(pub(super) &'a Layers);

impl Validator<'_> {
    /// Refuses all values that are out of bounds at once.
    pub(super) fn within_bounds(&self) -> Checked {
        let mut errors = Vec::new();
        for (key, value) in leaves(&self.0.table) {
            errors.extend(problem_of(&key, &value).map(|problem| self.entry(&key, problem)));
        }

        match errors.len() {
            0 => Ok(()),
            1 => Err(errors.remove(0)),
            _ => Err(RecipeError::Values(errors)),
        }
    }

    /// Refuses the value of `key`, which conflicts with the values of `others`. The error names the highest
    /// layer that wrote one of them, because it can correct the conflict.
    pub(super) fn refuse(&self, key: &Key, others: &[&Key], problem: impl Into<String>) -> Checked {
        let origins = others
            .iter()
            .rev()
            .chain([&key])
            .map(|key| self.0.origin(key.name));
        Err(RecipeError::Value {
            origin: origins
                .max_by_key(ValueOrigin::precedence)
                .unwrap_or(ValueOrigin::Default),
            setting: self.setting(key.name),
            problem: problem.into(),
        })
    }

    /// Returns the error for any entry of the layers, such as one of `[loss_options]`.
    pub(super) fn entry(&self, name: &str, problem: impl Into<String>) -> RecipeError {
        RecipeError::Value {
            origin: self.0.origin(name),
            setting: self.setting(name),
            problem: problem.into(),
        }
    }

    /// Returns the value of a key with its origin: `world = 8 (default)`.
    pub(super) fn cite(&self, key: &Key) -> String {
        format!("{} ({})", self.setting(key.name), self.0.origin(key.name))
    }

    pub(super) fn setting(&self, key: &str) -> String {
        let value = self.0.value(key).cloned();
        let value = value.map(|value| loss_function::shown(key, value).to_string());
        format!("{key} = {}", value.unwrap_or_default())
    }
}
