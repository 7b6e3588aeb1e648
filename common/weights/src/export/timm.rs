//! An encoder as a model of timm, whose names the tensors have.

use m2t_common::network::family::{Library, StateDict};
use m2t_common::network::module::Module;
use m2t_common::network::{Model, PUBLISHED_CHANNELS, Stem};
use m2t_common::recipe::Framing;
use serde_json::{Value, json};

use super::folder::{CONFIG, ModelFolder};
use super::{ExportError, ExportFormat, NamedTensor, Subject};

/// Fails if timm cannot build the network.
pub(super) fn folder(
    subject: Subject<'_>,
    model: &Model,
    tensors: Vec<NamedTensor>,
) -> Result<ModelFolder, ExportError> {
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

    let network = json!({ "architecture": model.arch.timm_name() });
    let config = config(
        subject,
        network,
        &model.convolutions()[0].name.own,
        model.arch.traits().timm_classifier,
    );
    Ok(ModelFolder {
        tensors,
        configs: vec![(CONFIG, config)],
    })
}

/// `tensors` are the module's state dict. Fails unless that is a plain ViT of timm.
pub(super) fn folder_of_module(
    subject: Subject<'_>,
    module: &Module,
    tensors: Vec<NamedTensor>,
) -> Result<ModelFolder, ExportError> {
    let name = subject.network().model.name();
    let mut tensors = StateDict::from_iter(tensors);
    let Some(Library::Timm {
        config: network,
        first_conv,
        classifier,
    }) = module.as_timm_vit(&name, &tensors, subject.view.pixels)
    else {
        return Err(ExportError::OnlyStateDict(name));
    };

    tensors.retain(|name, _| name.split('.').next() != Some(classifier));
    Ok(ModelFolder {
        tensors: tensors.into_iter().collect(),
        configs: vec![(CONFIG, config(subject, network, first_conv, classifier))],
    })
}

/// Adds the images and the classes to the configuration of a network.
pub(super) fn config(subject: Subject<'_>, mut config: Value, first_conv: &str, classifier: &str) -> Value {
    let view = subject.view;
    let [mean, std] = view.mean_and_std();
    let pooled = view.pixels.div_ceil(32);
    let n_classes = subject.head.map_or(0, |head| head.classes.len());

    config["num_classes"] = json!(n_classes);
    config["num_features"] = json!(subject.width());
    config["pretrained_cfg"] = json!({
        "input_size": [3, view.pixels, view.pixels],
        "fixed_input_size": false,
        "interpolation": "bilinear",
        "crop_pct": crop_share(view.framing, view.pixels),
        "crop_mode": if view.framing.is_squeezed { "squash" } else { "center" },
        "mean": mean,
        "std": std,
        "num_classes": n_classes,
        "pool_size": [pooled, pooled],
        "first_conv": first_conv,
        "classifier": classifier,
    });
    if let Some(head) = subject.head {
        config["label_names"] = json!(head.classes);
    }
    config
}

/// timm resizes to `floor(pixels / share)`, so a quotient that is rounded the wrong way would cost a pixel.
fn crop_share(framing: Framing, pixels: u32) -> f64 {
    let side = framing.resized_side(pixels) as f64;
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
        assert_eq!(crop_share(Framing::USUAL, 224), 0.875);
        for pixels in 1..=4096 {
            let side = (f64::from(pixels) / crop_share(Framing::USUAL, pixels)).floor();
            assert_eq!(side, Framing::USUAL.resized_side(pixels) as f64, "{pixels}");
        }
    }
}
