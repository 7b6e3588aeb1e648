//! Measures how fast one device computes the steps of a recipe, without a loader.

use m2t_common::{Recipe, UsageError, usage};
use m2t_worker::devices::Devices;
use serde_json::{Value, json};

/// Returns the images per second of one rank on the first of `devices`, from two steps.
pub(crate) fn images_per_second(recipe: &Recipe, devices: &Devices) -> Result<f64, UsageError> {
    let training = &recipe.training;
    let mut arguments = ["measure", "--steps=2"].map(str::to_owned).to_vec();
    arguments.push(format!("--batch={}", training.batch_per_rank));
    if let Devices::Gpus(gpus) = devices {
        arguments.extend(gpus.first().map(|gpu| format!("--gpu={gpu}")));
    }
    let others = json!({
        "pixels": training.pixels,
        "dtype": training.dtype,
        "optimizer": training.optimizer,
        "reduction": training.reduction,
        "threads_per_device": training.threads_per_device,
        "run.deterministic": recipe.run.deterministic,
        "run.tf32": recipe.run.tf32,
        "run.fused_norms": recipe.run.fused_norms,
    });
    for keys in [json!(recipe.model), others] {
        let keys = keys.as_object().into_iter().flatten();
        arguments.extend(keys.map(|(key, value)| format!("--set={key}={value}")));
    }
    let measured: Value = serde_json::from_str(&m2t_system::call_trainer(&arguments)?).unwrap_or_default();
    let speed = measured["images_per_second"].as_f64();
    speed.ok_or_else(|| usage!("m2t-trainer is of another version"))
}
