//! An encoder as a `ResNetModel` of transformers, or as a `ResNetForImageClassification`, with its image processor.

use m2t_common::Recipe;
use m2t_common::network::{BlockKind, Stem};
use m2t_common::recipe::Framing;
use serde_json::{Value, json};

use super::folder::{CONFIG, ModelFolder, PREPROCESSOR};
use super::{ExportError, ExportFormat, Head, NamedTensor};

/// Pillow's number for the filter.
const BILINEAR: u8 = 2;

/// Fails if transformers cannot build the network.
pub(super) fn folder(
    recipe: &Recipe,
    mut tensors: Vec<NamedTensor>,
    head: Option<&Head>,
) -> Result<ModelFolder, ExportError> {
    let model = &recipe.model;
    let lacks = |network, setting| ExportError::NoSuchNetwork {
        library: ExportFormat::Transformers,
        network,
        setting,
    };
    if model.stem != Stem::Imagenet {
        return Err(lacks("ResNet", format!("stem = \"{}\"", model.stem)));
    }
    let Some(shape) = model.arch.resnet() else {
        return Err(lacks("network", format!("arch = \"{}\"", model.arch)));
    };

    let mut config = json!({
        "architectures": ["ResNetModel"],
        "model_type": "resnet",
        "num_channels": 3,
        "embedding_size": model.channels,
        "hidden_sizes": ([3, 2, 1, 0].map(|halvings| model.feature_width() >> halvings)),
        "depths": shape.depths,
        "layer_type": match shape.block {
            BlockKind::Basic => "basic",
            BlockKind::Bottleneck => "bottleneck",
        },
        "hidden_act": "relu",
        "downsample_in_first_stage": false,
        "downsample_in_bottleneck": false,
    });
    if let Some(head) = head {
        config["architectures"] = json!(["ResNetForImageClassification"]);
        for (number, class) in head.classes.iter().enumerate() {
            config["id2label"][number.to_string()] = json!(class);
            config["label2id"][class] = json!(number);
        }
    }

    let backbone = if head.is_some() { "resnet." } else { "" };
    for (name, _) in &mut tensors {
        *name = match name.strip_prefix("fc.") {
            Some(part) => format!("classifier.1.{part}"),
            None => backbone.to_owned() + &translated(name).expect("an encoder has torchvision's names"),
        };
    }

    let configs = vec![(CONFIG, config), (PREPROCESSOR, preprocessor(recipe))];
    Ok(ModelFolder { tensors, configs })
}

/// The processor of ConvNeXt, which ResNets have by default, distorts images from 384 pixels on. That of BiT does not.
fn preprocessor(recipe: &Recipe) -> Value {
    let pixels = recipe.training.pixels;
    json!({
        "image_processor_type": "BitImageProcessor",
        "do_convert_rgb": true,
        "do_resize": true,
        "size": { "shortest_edge": Framing::USUAL.resized_side(pixels) },
        "resample": BILINEAR,
        "do_center_crop": true,
        "crop_size": { "height": pixels, "width": pixels },
        "do_rescale": true,
        "rescale_factor": 1.0 / 255.0,
        "do_normalize": true,
        "image_mean": recipe.augment.mean,
        "image_std": recipe.augment.std,
    })
}

/// Translates a name of torchvision. transformers counts stages and layers from 0.
fn translated(name: &str) -> Option<String> {
    let before = |number: &str| number.parse::<u32>().ok()?.checked_sub(1);
    let block = |stage: &str, block: &str| {
        let stage = before(stage.strip_prefix("layer")?)?;
        Some(format!("encoder.stages.{stage}.layers.{block}"))
    };

    let parts: Vec<&str> = name.split('.').collect();
    Some(match parts[..] {
        ["conv1", tensor] => format!("embedder.embedder.convolution.{tensor}"),
        ["bn1", tensor] => format!("embedder.embedder.normalization.{tensor}"),
        [stage, i, "downsample", "0", tensor] => {
            format!("{}.shortcut.convolution.{tensor}", block(stage, i)?)
        }
        [stage, i, "downsample", "1", tensor] => {
            format!("{}.shortcut.normalization.{tensor}", block(stage, i)?)
        }
        [stage, i, layer, tensor] => {
            let (kind, number) = match layer.strip_prefix("conv") {
                Some(number) => ("convolution", number),
                None => ("normalization", layer.strip_prefix("bn")?),
            };
            format!("{}.layer.{}.{kind}.{tensor}", block(stage, i)?, before(number)?)
        }
        _ => return None,
    })
}
