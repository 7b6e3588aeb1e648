//! The networks that m2t knows by name and builds as graphs. A family is one module below this one, with a variant in the two enums here.

mod convnext;
pub(crate) mod vit;

use std::collections::BTreeMap;

use m2t_common::network::{Arch, BackboneSummary, NamedSize};
use m2t_common::some_of;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::builder::Builder;
use super::graph::Shape;
use super::shapes::{self, signed};
use crate::snapshot::NamedBytes;
use crate::source_tensors::SourceTensors;
use convnext::Convnext;
use vit::{Vit, VitDescription};

/// In the metadata of an export, the key of its library's configuration.
pub(crate) const CONFIG_KEY: &str = "config";
const MOST_BLOCKS: usize = 256;

pub(crate) type StateDict = BTreeMap<String, NamedBytes>;

pub(crate) trait Family {
    /// Refuses settings that the builder cannot take. They may come from a checkpoint.
    fn check(&self) -> Result<(), String>;
    /// The side of the smallest image. The network ignores what remains beyond a multiple of it.
    fn stride(&self) -> u32;
    fn build(&self, pixels: u32) -> Builder;
    /// Describes the model for the library that it came from.
    fn library(&self, pixels: u32) -> Library;
    /// Gives the float32 tensors of the graph their names and shapes in that library.
    fn to_library(&self, tensors: StateDict, _pixels: u32) -> StateDict {
        tensors
    }
}

/// Checkpoints store this, so a field may only be added with a default that serde skips.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum NamedNetwork {
    Vit(Box<Vit>),
    Convnext(Box<Convnext>),
}

/// What a `config.json` says about such a network. Its tensors show the rest.
#[derive(Clone, Debug, derive_more::Display)]
pub(crate) enum Described {
    #[display("ViT")]
    Vit(Box<VitDescription>),
    #[display("ConvNeXt")]
    Convnext(Value),
}

/// `config` is the part of `config.json` that describes the encoder.
pub(crate) enum Library {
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

impl Described {
    /// Returns `None` for another kind of model. The error is the setting that m2t cannot follow.
    pub(crate) fn of(config: &Value) -> Option<Result<Self, String>> {
        match VitDescription::of(config) {
            Some(vit) => Some(vit.map(|vit| Self::Vit(Box::new(vit)))),
            None => Some(convnext::describe(config)?.map(Self::Convnext)),
        }
    }

    /// Returns the network, and its tensors under their names in the graph. The error is a clause about the file.
    pub(crate) fn read(
        &self,
        tensors: SourceTensors,
        heads: Option<u32>,
    ) -> Result<(NamedNetwork, SourceTensors), String> {
        let (network, tensors) = match self {
            Self::Vit(vit) => vit.read(tensors, heads)?,
            Self::Convnext(config) => convnext::read(config, tensors),
        };
        network.require_tensors(&tensors)?;
        Ok((network, tensors))
    }
}

impl NamedNetwork {
    pub(super) fn of_arch(arch: Arch) -> Option<Self> {
        Some(match arch.named_size()? {
            NamedSize::Vit(size) => Self::Vit(Box::new(Vit::of_size(arch.timm_name(), size))),
            NamedSize::Convnext(size) => Self::Convnext(Box::new(Convnext::of_size(arch.timm_name(), size))),
        })
    }

    pub(crate) fn family(&self) -> &dyn Family {
        match self {
            Self::Vit(vit) => &**vit,
            Self::Convnext(convnext) => &**convnext,
        }
    }

    pub(super) fn name(&self) -> String {
        let name = match self.family().library(self.family().stride()) {
            Library::Timm { config, .. } => config["architecture"].clone(),
            Library::Transformers { config, .. } => config["model_type"].clone(),
        };
        name.as_str()
            .filter(|name| BackboneSummary::is_name(name))
            .unwrap_or("backbone")
            .to_owned()
    }

    /// Returns the shapes of its tensors.
    pub(super) fn shapes(&self) -> Result<BTreeMap<String, Shape>, String> {
        let family = self.family();
        family.check()?;

        let mut all = BTreeMap::new();
        for (name, (shape, _)) in family.build(family.stride()).tensors {
            if shapes::n_elements(&shape).is_none_or(|n| n.unsigned_abs() > shapes::MOST_ELEMENTS) {
                return Err(format!("{name} is empty or too large"));
            }
            all.insert(name, shape);
        }
        Ok(all)
    }

    /// Fails with a clause unless the file has exactly the network's tensors, with finite values.
    pub(crate) fn require_tensors(&self, tensors: &SourceTensors) -> Result<(), String> {
        let shapes = self.shapes()?;
        for (name, shape) in &shapes {
            let found = tensors.get(name).ok_or_else(|| format!("it has no {name}"))?;
            if signed(&found.shape) != *shape {
                return Err(format!("{name} has the shape {:?}, not {shape:?}", found.shape));
            }

            let values = found
                .values()
                .map_err(|error| format!("{name} cannot be read, because {error}"))?;
            if !values.into_iter().all(f32::is_finite) {
                return Err(format!("{name} has values that are not finite"));
            }
        }

        // transformers stores an empty tensor for no registers.
        let mut unknown = Vec::from_iter(tensors.keys());
        unknown.retain(|name| !shapes.contains_key(*name) && !tensors[*name].shape.contains(&0));
        if !unknown.is_empty() {
            let names = some_of(unknown.into_iter());
            return Err(format!("it has tensors that the network does not know: {names}"));
        }
        Ok(())
    }
}

/// Returns a side of a tensor. If that is missing or too large, [`NamedNetwork::require_tensors`] will report it.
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

#[cfg(test)]
mod tests {
    use m2t_common::recipe::resolve::{RecipeSource, resolve};

    use super::*;
    use crate::backbone::Backbone;

    #[test]
    fn recipes_know_the_costs_of_the_graphs_that_arch_names() {
        for arch in Arch::ALL.iter().filter(|arch| !arch.has_layers()) {
            let model = resolve(
                RecipeSource::Preset("8x_v100_100e"),
                &[format!("arch={arch}")],
                None,
            )
            .unwrap()
            .model;
            let stated = model.summary().unwrap();
            let built = &Backbone::of(&model).unwrap().summary;

            let exact =
                |own: &BackboneSummary| (own.width, own.stride, own.n_parameters, own.multiply_adds.clone());
            assert_eq!(exact(&stated), exact(built), "{arch}");
            assert!(
                stated.activations[0].abs_diff(built.activations[0]) < built.activations[0] / 20,
                "{arch}"
            );
            assert!(
                stated.n_tensors >= built.n_tensors
                    && stated.longest_name >= built.longest_name
                    && stated.n_bytes >= built.n_bytes
            );
        }
    }
}
