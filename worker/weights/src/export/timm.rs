//! An encoder as a model of timm, whose names the tensors have.

use m2t_common::Recipe;
use m2t_common::network::{PUBLISHED_CHANNELS, Stem};
use m2t_common::recipe::Framing;
use serde_json::json;

use super::folder::{CONFIG, ModelFolder};
use super::{ExportError, ExportFormat, Head, NamedTensor};

/// Fails if timm cannot build the network.
pub(super) fn folder(
    recipe: &Recipe,
    tensors: Vec<NamedTensor>,
    head: Option<&Head>,
) -> Result<ModelFolder, ExportError> {
    let model = &recipe.model;
    let lacks = |setting| ExportError::NoSuchNetwork {
        library: ExportFormat::Timm,
        network: model.arch.resnet().map_or("network", |_| "ResNet"),
        setting,
    };
    if model.stem != Stem::Imagenet {
        return Err(lacks(format!("stem = \"{}\"", model.stem)));
    }
    if model.channels != PUBLISHED_CHANNELS {
        return Err(lacks(format!("channels = {}", model.channels)));
    }

    let pixels = recipe.training.pixels;
    let pooled = pixels.div_ceil(32);
    let n_classes = head.map_or(0, |head| head.classes.len());
    let mut config = json!({
        "architecture": model.arch.timm_name(),
        "num_classes": n_classes,
        "num_features": model.feature_width(),
        "pretrained_cfg": {
            "input_size": [3, pixels, pixels],
            "fixed_input_size": false,
            "interpolation": "bilinear",
            "crop_pct": crop_share(pixels),
            "crop_mode": "center",
            "mean": recipe.augment.mean,
            "std": recipe.augment.std,
            "num_classes": n_classes,
            "pool_size": [pooled, pooled],
            "first_conv": model.convolutions()[0].name.own,
            "classifier": model.arch.traits().timm_classifier,
        },
    });
    if let Some(head) = head {
        config["label_names"] = json!(head.classes);
    }

    let configs = vec![(CONFIG, config)];
    Ok(ModelFolder { tensors, configs })
}

/// timm resizes to `floor(pixels / share)`, so a quotient that is rounded the wrong way would cost a pixel.
fn crop_share(pixels: u32) -> f64 {
    let side = Framing::USUAL.resized_side(pixels) as f64;
    let pixels = f64::from(pixels);

    let share = pixels / side;
    if pixels / share < side {
        share.next_down()
    } else {
        share
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timm_resizes_to_the_side_of_the_evaluations() {
        assert_eq!(crop_share(224), 0.875);
        for pixels in 1..=4096 {
            let side = (f64::from(pixels) / crop_share(pixels)).floor();
            assert_eq!(side, Framing::USUAL.resized_side(pixels) as f64, "{pixels}");
        }
    }
}
