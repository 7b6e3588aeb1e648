//! The families of networks that m2t builds itself. A new one is a module below this one that implements [`Family`], and a row in the
//! table here. ResNet and MobileNetV3 are lists of layers instead, which the keys of a recipe describe.

pub(crate) mod convnext;
pub(crate) mod layers;
pub(crate) mod mobilenet;
pub(crate) mod resnet;
pub mod vit;

use std::collections::BTreeMap;
use std::io;

use itertools::Itertools;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::BackboneSummary;
use crate::graph::builder::Builder;
use crate::graph::{Graph, Shapes, Size, parameters, shapes};
use crate::layout::ParameterLayout;
use crate::tensors::source::SourceTensors;
use crate::tensors::{NamedBytes, encoding};

/// In the metadata of an export, the key of its library's configuration.
pub const CONFIG_KEY: &str = "config";
/// The only key in the definition of a named network, with the version of its format.
pub(crate) const NAMED_KEY: &str = "m2t_network_1";
const MOST_BLOCKS: usize = 256;

pub type StateDict = BTreeMap<String, NamedBytes>;

pub trait Family {
    /// Returns `None` for the `config.json` of another kind of model. The error is the setting that m2t cannot follow.
    fn accepts(config: &Value) -> Option<Result<(), String>>
    where
        Self: Sized;
    /// Returns the network of an accepted `config`, and its tensors under their names in the graph. The error is a clause about the file.
    fn read(
        config: &Value,
        tensors: SourceTensors,
        heads: Option<u32>,
    ) -> Result<(Self, SourceTensors), String>
    where
        Self: Sized;
    /// Refuses settings that the builder cannot take. They may come from a checkpoint.
    fn check(&self) -> Result<(), String>;
    /// The side of the smallest image. The network ignores what remains beyond a multiple of it.
    fn stride(&self) -> u32;
    fn build(&self, size: Size) -> Builder;
    /// Like [`Self::build`], with the same parameters, for a graph that has a feature map.
    fn build_with_map(&self, size: Size) -> Builder {
        self.build(size)
    }
    /// Describes the model for the library that it came from: for images of this size, or else with all its learnt positions.
    fn library(&self, pixels: Option<u32>) -> Library;
    /// Gives the float32 tensors of the graph their names and shapes in that library.
    fn to_library(&self, tensors: StateDict, _pixels: Option<u32>) -> StateDict {
        tensors
    }
}

macro_rules! table_of_families {
    ($($variant:ident $name:literal = $family:ty;)*) => {
        /// Checkpoints store this, so a field may only be added with a default that serde skips.
        #[derive(Clone, Debug, Serialize, Deserialize)]
        #[serde(rename_all = "lowercase")]
        pub enum NamedNetwork {
            $($variant(Box<$family>),)*
        }

        /// The family to which a `config.json` belongs. The tensors show the rest.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
        pub enum Described {
            $(#[display($name)] $variant,)*
        }

        impl NamedNetwork {
            pub fn family(&self) -> &dyn Family {
                match self {
                    $(Self::$variant(own) => &**own,)*
                }
            }
        }

        impl Described {
            /// Returns `None` for another kind of model. The error is the setting that m2t cannot follow.
            pub fn of(config: &Value) -> Option<Result<Self, String>> {
                None$(.or_else(|| Some(<$family>::accepts(config)?.map(|()| Self::$variant))))*
            }

            /// See [`Family::read`].
            pub fn read(
                self,
                config: &Value,
                tensors: SourceTensors,
                heads: Option<u32>,
            ) -> Result<(NamedNetwork, SourceTensors), String> {
                match self {
                    $(Self::$variant => {
                        let (own, tensors) = <$family>::read(config, tensors, heads)?;
                        Ok((NamedNetwork::$variant(Box::new(own)), tensors))
                    })*
                }
            }
        }
    };
}

table_of_families! {
    Vit "ViT" = vit::Vit;
    Convnext "ConvNeXt" = convnext::Convnext;
}

/// `config` is the part of `config.json` that describes the encoder.
pub enum Library {
    Timm {
        config: Value,
        first_conv: &'static str,
        classifier: &'static str,
    },
    Transformers {
        config: Value,
        /// Precedes `Model` and `ForImageClassification`.
        class: &'static str,
        /// Selects the features from the model's output, in Python.
        features: &'static str,
        /// The inputs of the library's classifier, in multiples of the features, which come first. 0 if there is none.
        n_classifier_inputs: usize,
    },
}

impl NamedNetwork {
    pub fn vit(&self) -> Option<&vit::Vit> {
        let Self::Vit(vit) = self else { return None };
        Some(vit)
    }

    /// Returns what a state stores of it.
    pub(crate) fn definition(&self) -> io::Result<Vec<u8>> {
        let about = BTreeMap::from([(NAMED_KEY, serde_json::to_string(self)?)]);
        let mut definition = Vec::new();
        encoding::write(&[], &about, &mut definition)?;
        Ok(definition)
    }

    /// The graphs at the usual sizes give the layout and the costs.
    pub(crate) fn measure(&self, definition: &[u8]) -> Result<(ParameterLayout, BackboneSummary), String> {
        let trained = self.shapes()?;
        let stride = self.family().stride();
        let sizes = BackboneSummary::usual_sizes(stride).into_iter();
        let graphs: Vec<Graph> = sizes
            .map(|pixels| self.family().build(Size::square(pixels)).finish())
            .try_collect()?;

        let layout = parameters::lay_out(&graphs, &trained.keys().cloned().collect(), &trained)?;
        let summary = BackboneSummary {
            stride: Some(stride),
            ..BackboneSummary::of(self.name(), &graphs, &layout, definition)
        };
        Ok((layout, summary))
    }

    fn name(&self) -> String {
        let name = match self.family().library(None) {
            Library::Timm { config, .. } => config["architecture"].clone(),
            Library::Transformers { config, .. } => config["model_type"].clone(),
        };
        name.as_str()
            .filter(|name| BackboneSummary::is_name(name))
            .unwrap_or("backbone")
            .to_owned()
    }

    /// Returns the shapes of its tensors.
    pub fn shapes(&self) -> Result<Shapes, String> {
        let family = self.family();
        family.check()?;

        let mut all = BTreeMap::new();
        for (name, (shape, _)) in family.build(Size::square(family.stride())).tensors {
            if shapes::n_elements(&shape).is_none_or(|n| n.unsigned_abs() > shapes::MOST_ELEMENTS) {
                return Err(format!("{name} is empty or too large"));
            }
            all.insert(name, shape);
        }
        Ok(all)
    }
}

/// Returns a side of a tensor. If that is missing or too large, the reader of the file will report it.
fn side_of(tensors: &SourceTensors, name: &str, dimension: usize) -> u16 {
    let side = tensors.get(name).map_or(0, |tensor| tensor.side(dimension));
    u16::try_from(side).unwrap_or(0).max(1)
}

/// Returns a configuration of transformers without what describes its classifier or its file.
fn of_encoder(config: &Value) -> Value {
    const OTHERS: [&str; 9] = [
        "_name_or_path",
        "architectures",
        "auto_map",
        "dtype",
        "id2label",
        "label2id",
        "num_labels",
        "problem_type",
        "torch_dtype",
    ];

    let mut keys = config.as_object().cloned().unwrap_or_default();
    keys.retain(|key, _| !OTHERS.contains(&key.as_str()));
    keys.into()
}

// Checks of the JSON that timm and transformers write beside a model. An error is the setting that m2t cannot follow.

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
