//! Reads what timm and transformers write beside the weights: the network, and the size and normalisation of its images.
//!
//! Some variants of a network have the tensors of the plain one and compute something else. Only `config.json` tells.

use std::path::{Path, PathBuf};

use itertools::Itertools;
use m2t_common::network::Arch;
use m2t_common::network::family::vit::VitConfig;
use m2t_common::network::family::{Described, setting, timm_architecture};
use serde_json::Value;

use super::content::{read_description, unreadable};
use super::processor::StatedView;
use super::{ImportError, Request};

pub(super) const CONFIG: &str = "config.json";
/// Describes LoRA or another adapter of PEFT, which transformers applies to the weights beside it.
pub(super) const ADAPTER: &str = "adapter_config.json";
const PREPROCESSOR: &str = "preprocessor_config.json";
/// Its key `image_processor` takes the place of [`PREPROCESSOR`].
const PROCESSOR: &str = "processor_config.json";

/// Arguments of timm's ResNets that leave the encoder as it is, or that show in the shapes.
const HARMLESS_ARGUMENTS: [&str; 9] = [
    "drop_block_rate",
    "drop_path_rate",
    "drop_rate",
    "features_only",
    "global_pool",
    "in_chans",
    "num_classes",
    "pretrained",
    "zero_init_last",
];

pub(super) struct ModelConfig {
    /// Whether there is a `config.json`.
    pub(super) is_checked: bool,
    /// Its `model_type`, unless that is one which m2t computes.
    pub(super) other_type: Option<String>,
    pub(super) view: StatedView,
    /// The content of `config.json`.
    pub(super) json: Value,
    /// That of the image processor, or null.
    pub(super) processor: Value,
    pub(super) family: Option<Described>,
}

impl ModelConfig {
    /// Reads the files that exist, and refuses a network that m2t does not compute. `find` returns the path of a file.
    pub(super) fn read(
        request: &Request,
        mut find: impl FnMut(&str) -> Result<Option<PathBuf>, ImportError>,
    ) -> Result<Self, ImportError> {
        let mut read = |name| find(name)?.as_deref().map(read_json).transpose();
        let config = read(CONFIG)?;
        let is_checked = config.is_some();
        let config = &config.unwrap_or_default();

        let mut processor = read(PREPROCESSOR)?;
        let model_type = config["model_type"].as_str();
        if model_type.is_some() {
            if read(ADAPTER)?.is_some() {
                return Err(request.refuse_adapter());
            }
            let nested = read(PROCESSOR)?.map(|all| all["image_processor"].clone());
            processor = nested.filter(Value::is_object).or(processor);
        }

        let of_config = |setting: String| other_network(request, CONFIG, &setting);
        let named = Described::of(config).transpose().map_err(of_config)?;

        let mut view = match (&named, &processor, timm_inputs(config)) {
            (Some(Described::Vit), _, Some(inputs)) => {
                StatedView::of_timm_framed(inputs).map_err(of_config)?
            }
            (Some(Described::Vit), Some(processor), _) => {
                let usually_crops = matches!(VitConfig::of(config), Some(Ok(vit)) if vit.usually_crops());
                let view = StatedView::of_vit_processor(processor, usually_crops);
                view.map_err(|setting| other_network(request, "image processor", &setting))?
            }
            (_, processor, inputs) => {
                if let Some(setting) = difference(config).filter(|_| named.is_none()) {
                    return Err(of_config(setting));
                }

                let own = processor
                    .as_ref()
                    .map(StatedView::of_processor)
                    .unwrap_or_default();
                let of_timm = inputs.map(StatedView::of_timm).unwrap_or_default();
                StatedView {
                    normalisation: own.normalisation.or(of_timm.normalisation),
                    pixels: own.pixels.or(of_timm.pixels),
                    ..own
                }
            }
        };

        if named == Some(Described::Convnext) {
            let framed = match (&processor, timm_inputs(config)) {
                (_, Some(inputs)) => Some(StatedView::of_timm_framed(inputs)),
                (processor, None) => processor.as_ref().map(StatedView::of_convnext_processor),
            };
            match framed {
                Some(Ok(framed)) if framed.pixels == view.pixels => view.framing = framed.framing,
                Some(_) => {
                    view.doubt =
                        Some("frames images in a way that m2t cannot follow, so m2t cuts out their centre");
                }
                None => {}
            }
        }
        if timm_architecture(config).is_some_and(|name| name.contains("dinov3"))
            && config["global_pool"] != "token"
        {
            view.doubt = Some(
                "has the mean of its patches as features in timm, but m2t takes its class token, as DINOv3 does",
            );
        }

        let other_type = model_type
            .filter(|name| named.is_none() && *name != "resnet")
            .map(str::to_owned);
        Ok(Self {
            is_checked,
            other_type,
            view,
            json: config.clone(),
            processor: processor.unwrap_or_default(),
            family: named,
        })
    }
}

impl Request {
    pub(super) fn refuse_adapter(&self) -> ImportError {
        self.refuse(
            "has an adapter of PEFT, such as LoRA, which m2t does not apply; merge it with merge_and_unload(), and \
             save the result into another folder",
        )
    }
}

/// Refuses a network because of a `setting` in the `file` that describes it.
fn other_network(request: &Request, file: &str, setting: &str) -> ImportError {
    let plain = Arch::with_layers().map(|arch| arch.timm_name()).format(", ");
    let cure = format!(
        "choose one of the plain networks {plain}, a ViT, DINOv2, DINOv3 or ConvNeXt, \
         or save the module with m2t_backbone.save"
    );
    request.refuse_network(
        &format!("is another network than m2t computes: its {file} has {setting}"),
        &cure,
    )
}

/// Returns the part of a configuration of timm that describes the images.
fn timm_inputs(config: &Value) -> Option<&Value> {
    timm_architecture(config)?;
    // Early versions have these keys at the top.
    Some(config.get("pretrained_cfg").unwrap_or(config))
}

fn read_json(file: &Path) -> Result<Value, ImportError> {
    let bytes = read_description(file).map_err(unreadable(file))?;
    serde_json::from_slice(&bytes).map_err(|error| {
        let file = file.display();
        ImportError::Content(format!("{file} is not valid JSON: {error}; correct or remove it"))
    })
}

/// Returns the setting by which the network differs from those that m2t trains, if any.
fn difference(config: &Value) -> Option<String> {
    let stated = |key: &str| Some(setting(config, key));
    let is_plain = |name: &str| Arch::with_layers().any(|arch| arch.timm_name() == name);
    if let Some(architecture) = timm_architecture(config) {
        if !is_plain(architecture) && architecture.contains("mobilenetv3") {
            let supported = Arch::with_layers().map(|arch| arch.timm_name());
            let supported = supported
                .filter(|name| name.contains("mobilenetv3"))
                .join(" and ");
            return Some(format!(
                "{}, but of timm's MobileNetV3 variants only {supported} are supported",
                setting(config, "architecture")
            ));
        }
        if !is_plain(architecture) {
            return stated("architecture");
        }

        // Its last layer has learnt from the pooling.
        let poolings = [&config["global_pool"], &config["model_args"]["global_pool"]];
        let other = poolings
            .into_iter()
            .find(|pooling| pooling.as_str().is_some_and(|name| !["avg", ""].contains(&name)));
        if let Some(pooling) = other.filter(|_| !architecture.starts_with("resnet")) {
            return Some(format!("global_pool = {pooling}"));
        }

        let mut arguments = config["model_args"].as_object()?.iter();
        let (key, value) = arguments.find(|(key, _)| !HARMLESS_ARGUMENTS.contains(&key.as_str()))?;
        return Some(format!("model_args.{key} = {value}"));
    }

    let model_type = config["model_type"].as_str()?;
    // A detector names its backbone in one of two ways.
    if config["dilation"] == true {
        return stated("dilation");
    }
    if config["backbone_config"].is_object() {
        return difference(&config["backbone_config"]);
    }
    if let Some(backbone) = config["backbone"].as_str() {
        let (architecture, _tag) = backbone.split_once('.').unwrap_or((backbone, ""));
        return if is_plain(architecture) {
            None
        } else {
            stated("backbone")
        };
    }

    if model_type != "resnet" {
        // Unless it is a transformer, such a model may contain a plain ResNet. Its tensors decide.
        let has_patches = [config, &config["vision_config"]]
            .iter()
            .any(|part| !part["patch_size"].is_null());
        return stated("model_type").filter(|_| has_patches);
    }

    if config["downsample_in_first_stage"] == true {
        stated("downsample_in_first_stage")
    } else if config["downsample_in_bottleneck"] == true && config["layer_type"] != "basic" {
        stated("downsample_in_bottleneck")
    } else if config.get("hidden_act").is_some_and(|name| name != "relu") {
        stated("hidden_act")
    } else {
        None
    }
}
