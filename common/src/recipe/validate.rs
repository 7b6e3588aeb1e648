//! Checks of a recipe whose types are right. Errors name the layer.

use toml::Value;

use super::layers::{Layers, leaves};
use super::{Recipe, RecipeError, Training, ViewKinds, loss_function};

pub(super) type Checked = Result<(), RecipeError>;

/// The endings of keys whose values are a minimum and a maximum.
const RANGES: [&str; 3] = ["_area", "crop_ratio", "blur_sigma"];

/// Returns the lowest and the highest number that a key may hold.
fn bounds(key: &str) -> Option<[f64; 2]> {
    Some(match key {
        "epochs" | "run.evaluate_every" | "run.keep_checkpoints" => [1.0, 1e6],
        "run.measure_every" => [0.0, 1e6],
        "run.online_probe_every" => [1.0, 1e6],
        "steps" => [1.0, 1e9],
        "channels" => [1.0, 1024.0],
        "hidden_dim" | "low_dim" | "world" => [1.0, 65_536.0],
        "pixels" | "distill.pixels" | "backbone.pixels" => [8.0, 4096.0],
        "views.small_pixels" | "views.cutout_pixels" => [8.0, 4096.0],
        "views.large" => [2.0, ViewKinds::MOST_OF_A_KIND as f64],
        "views.small" | "views.cutout" => [0.0, ViewKinds::MOST_OF_A_KIND as f64],
        "views.small_crop_area" | "views.cutout_crop_area" | "views.hole_area" => [1e-3, 1.0],
        "projector_layers" => [2.0, 3.0],
        "drop_path" | "drop_tokens" => [0.0, 0.9],
        "adam_beta2" => [0.0, 0.999_999],
        "backbone.width" | "backbone.n_tensors" | "backbone.longest_name" => [1.0, 1e5],
        "backbone.n_parameters" | "backbone.n_channels" | "backbone.n_bytes" => [0.0, 1e11],
        "distill.crop" | "augment.evaluation_crop" => [0.1, 1.0],
        "threads_per_device" | "run.loader_ahead" => [1.0, 1024.0],
        "run.loader_threads" => [0.0, 1024.0],
        "lr256" | "clip_grad_norm" | "trust_coefficient" | "run.restarts" => [0.0, 1e6],
        "momentum" | "weight_decay" | "parameter_momentum" | "run.replaced_limit" => [0.0, 1.0],
        "frozen_share" | "distill.patch_share" | "final_parameter_momentum" | "statistics_momentum" => {
            [0.0, 1.0]
        }
        "frozen_steps" | "kept_out" => [0.0, 1e9],
        "encoder_lr_share" | "projector_lr_share" | "views.small_weight" => [0.0, 100.0],
        "linear.classes" => [2.0, 1_048_576.0],
        "linear.rates" => [1e-9, 1e6],
        "linear.draws" => [0.0, 1_048_576.0],
        "augment.brightness" | "augment.contrast" | "augment.saturation" | "augment.mean" => [0.0, 1.0],
        "images.background" => [0.0, 1.0],
        "augment.hue" => [0.0, 0.5],
        "augment.std" | "augment.crop_area" => [1e-3, 1.0],
        "augment.crop_ratio" => [0.1, 10.0],
        "augment.blur_sigma" => [0.0, 100.0],
        "run.folds" => [0.0, 100.0],
        "run.compared_images" => [0.0, 4096.0],
        "run.measured_images" | "images.reduce_to" => [0.0, 8192.0],
        "run.light_training_images" | "run.light_held_out_images" => [1.0, 1e9],
        "run.weights_pixels" => [0.0, 4096.0],
        "run.distill_multiply_adds" => [0.0, 1e18],
        "run.knn_k" => [1.0, 1e4],
        "temperature" | "run.knn_temperature" => [1e-3, 1e3],
        "run.verify_every" | "run.keep_every" => [0.0, 1e9],
        "initial_loss_scale" => [1.0, 1e12],
        probability if probability.ends_with("_p") => [0.0, 1.0],
        _ => return None,
    })
}

impl Recipe {
    /// Checks the numbers that decide the result, in a recipe that was read from a file and not resolved. The error is
    /// a clause that names the setting.
    pub fn check_bounds(&self) -> Result<(), String> {
        for (key, value) in self
            .keys()
            .into_iter()
            .filter(|(key, _)| !key.starts_with("run."))
        {
            if let Some(problem) = Value::try_from(&value)
                .ok()
                .and_then(|value| violation(&key, &value))
            {
                return Err(format!("{key} = {value} {problem}"));
            }
        }

        self.check_function()
            .map_err(|problem| format!("the value of loss_function {problem}"))?;
        if let Some((key, problem)) = self.training.views.misfit(&self.model, self.training.pixels) {
            return Err(format!("the value of {key} {problem}"));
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

/// Returns what is wrong if the value, or a number in its list, lies outside the bounds of its key.
fn violation(key: &str, value: &Value) -> Option<String> {
    let [low, high] = bounds(key)?;
    let (values, must) = match value {
        Value::Array(values) => (values.as_slice(), "must hold numbers"),
        value => (std::slice::from_ref(value), "must lie"),
    };
    let number = |value: &Value| value.as_float().or(value.as_integer().map(|n| n as f64));
    let numbers: Vec<f64> = values.iter().filter_map(number).collect();

    // No range contains NaN.
    if !numbers.iter().all(|number| (low..=high).contains(number)) {
        return Some(format!("{must} between {low} and {high}"));
    }
    match numbers[..] {
        [from, to] if from > to && RANGES.iter().any(|end| key.ends_with(end)) => Some(format!(
            "runs backwards; write the smaller number first, as in [{to}, {from}]"
        )),
        _ => None,
    }
}

pub(super) struct Validator<'a>(pub(super) &'a Layers);

impl Validator<'_> {
    /// Refuses all values that are out of bounds at once.
    pub(super) fn within_bounds(&self) -> Checked {
        let mut errors = Vec::new();
        for (key, value) in leaves(&self.0.table) {
            if let Some(problem) = violation(&key, &value) {
                errors.extend(self.refuse(&key, &[], problem).err());
            }
        }

        match errors.len() {
            0 => Ok(()),
            1 => Err(errors.remove(0)),
            _ => Err(RecipeError::Values(errors)),
        }
    }

    /// Refuses the value of `key`, which conflicts with the values of `others`. The error names the highest
    /// layer that wrote one of them, because it can correct the conflict.
    pub(super) fn refuse(&self, key: &str, others: &[&str], problem: impl Into<String>) -> Checked {
        let keys = std::iter::once(&key).chain(others);
        let blamed = keys.rev().max_by_key(|key| self.0.origin(key).precedence());
        Err(RecipeError::Value {
            origin: self.0.origin(blamed.unwrap_or(&key)),
            setting: self.setting(key),
            problem: problem.into(),
        })
    }

    /// Returns the value of a key with its origin: `world = 8 (default)`.
    pub(super) fn cite(&self, key: &str) -> String {
        format!("{} ({})", self.setting(key), self.0.origin(key))
    }

    pub(super) fn setting(&self, key: &str) -> String {
        let value = self.0.value(key).cloned();
        let value = value.map(|value| loss_function::shown(key, value).to_string());
        format!("{key} = {}", value.unwrap_or_default())
    }
}
