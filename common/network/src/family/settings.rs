//! Checks of the JSON that timm and transformers write beside a model. An error is the setting that m2t cannot follow.

use serde_json::Value;

/// Refuses a size whose height is not its width.
pub fn require_square(config: &Value, key: &str) -> Result<(), String> {
    let size = &config[key];
    let is_square = match size.as_array().map(Vec::as_slice) {
        Some([.., height, width]) => height == width,
        _ => size["height"] == size["width"],
    };
    if is_square {
        Ok(())
    } else {
        Err(setting(config, key))
    }
}

pub fn setting(config: &Value, key: &str) -> String {
    format!("{key} = {}", config[key])
}

/// Refuses a model of timm with another pooling than `usual_pool`, or with other arguments than the `known` ones and dropout rates.
pub fn require_known_arguments(config: &Value, usual_pool: &str, known: &[&str]) -> Result<(), String> {
    let arguments = &config["model_args"];
    for place in [config, arguments] {
        let pool = place["global_pool"].as_str().unwrap_or_default();
        if !["", usual_pool].contains(&pool) {
            return Err(setting(place, "global_pool"));
        }
    }

    let is_known = |key: &str| known.contains(&key) || key == "global_pool" || key.contains("drop");
    match arguments
        .as_object()
        .and_then(|all| all.keys().find(|key| !is_known(key)))
    {
        Some(key) => Err(format!("model_args.{}", setting(arguments, key))),
        None => Ok(()),
    }
}

/// Returns `None` for the configuration of another library.
pub fn timm_architecture(config: &Value) -> Option<&str> {
    let is_timm = ["pretrained_cfg", "num_features", "first_conv"]
        .iter()
        .any(|key| config.get(key).is_some());
    let name = config["architecture"].as_str()?;
    // timm names all its variants like resnet50d or resnetblur50.
    (is_timm || name.starts_with("resnet") || name.contains("mobilenet")).then_some(name)
}
