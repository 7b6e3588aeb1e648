//! The one type of all encoders.
//!
//! The *definition* of a network is all that training does not change: the settings of its family, or a module's graphs, frozen
//! tensors and shapes. A state holds it as the tensor [`DEFINITION`], so checkpoints, spools and mirrors carry it without knowing, and a
//! recipe names it by its digest. A ResNet or MobileNet has none, because the keys of a recipe describe it.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use safetensors::{Dtype, SafeTensors};

use crate::family::{NAMED_KEY, NamedNetwork, StateDict, layers};
use crate::graph::builder::Initial;
use crate::graph::feature_map::MapShape;
use crate::graph::{Graph, Size};
use crate::layout::{PREFIX, ParameterLayout};
use crate::module::{BackboneError, Module, invalid};
use crate::tensors::{self, NamedBytes};
use crate::{Arch, Model, PUBLISHED_CHANNELS, Stem};

/// The name of the definition among the tensors of a state. It is the last by its name, as it is in a file by its type, so that a
/// reader can hash a state while it streams.
pub const DEFINITION: &str = "user_backbone.definition";
/// The graph of a list of layers at this size serves every height and width.
const ANY_PIXELS: u32 = 224;

pub struct Network {
    /// Names this encoder in a recipe. It has no heads.
    pub model: Model,
    /// Its names begin with [`Self::prefix`].
    pub layout: ParameterLayout,
    pub definition: Option<Arc<NamedBytes>>,
    graphs: Graphs,
}

enum Graphs {
    Layers,
    Named(NamedNetwork),
    Module(Box<Module>),
}

impl Network {
    /// Returns `None` for a backbone, whose graphs come with its file or with a state.
    pub fn built_in(model: &Model) -> Option<Arc<Self>> {
        let layers = model.layers();
        if layers.is_empty() {
            return Self::from_named(&model.arch.named()?).ok();
        }

        Some(Arc::new(Self {
            model: Model::of_encoder(model.arch, model.channels, model.stem),
            layout: layers::layout(&layers),
            definition: None,
            graphs: Graphs::Layers,
        }))
    }

    pub fn from_named(network: &NamedNetwork) -> Result<Arc<Self>, BackboneError> {
        Self::from_definition(&network.definition()?)
    }

    pub fn from_definition(definition: &[u8]) -> Result<Arc<Self>, BackboneError> {
        let (_, header) = SafeTensors::read_metadata(definition).map_err(invalid)?;
        let text = |key: &str| {
            let found = header.metadata().as_ref().and_then(|about| about.get(key));
            found.map_or("", String::as_str)
        };

        let (graphs, layout, summary) = if text(NAMED_KEY).is_empty() {
            let (module, layout, summary) = Module::parse(definition, text)?;
            (Graphs::Module(Box::new(module)), layout, summary)
        } else {
            let network: NamedNetwork = serde_json::from_str(text(NAMED_KEY)).map_err(invalid)?;
            let (layout, summary) = network.measure(definition).map_err(invalid)?;
            (Graphs::Named(network), layout, summary)
        };

        Ok(Arc::new(Self {
            model: Model {
                backbone: Some(Box::new(summary)),
                ..Model::of_encoder(Arch::Backbone, PUBLISHED_CHANNELS, Stem::Imagenet)
            },
            layout,
            definition: Some(Arc::new(NamedBytes {
                dtype: Dtype::U8,
                shape: vec![definition.len()],
                bytes: definition.to_vec(),
            })),
            graphs,
        }))
    }

    /// Whether it is a ResNet or a MobileNet, whose one graph takes images of any height and width.
    pub fn is_list_of_layers(&self) -> bool {
        matches!(self.graphs, Graphs::Layers)
    }

    pub fn named(&self) -> Option<&NamedNetwork> {
        match &self.graphs {
            Graphs::Named(network) => Some(network),
            _ => None,
        }
    }

    pub fn module(&self) -> Option<&Module> {
        match &self.graphs {
            Graphs::Module(module) => Some(module),
            _ => None,
        }
    }

    /// The size must be admitted.
    pub fn graph(&self, pixels: u32) -> Graph {
        let graph = match &self.graphs {
            Graphs::Layers => layers::graph(&self.model.layers(), Size::square(ANY_PIXELS)),
            Graphs::Named(network) => network.family().build(Size::square(pixels)).finish().ok(),
            Graphs::Module(module) => module.graphs.iter().find(|graph| graph.pixels == pixels).cloned(),
        };
        graph.expect("recipes and options admit only the sizes of the network")
    }

    /// Like [`Self::graph`], but each part of its map is a node [B, H, W, C] that nothing else reads. Unless the size is square, its sides
    /// must be multiples of the [stride](Self::map_stride).
    pub fn graph_with_map(&self, size: Size) -> Graph {
        let graph = match &self.graphs {
            Graphs::Layers => layers::graph(&self.model.layers(), size),
            Graphs::Named(network) => network.family().build_with_map(size).finish().ok(),
            Graphs::Module(_) => Some(self.graph(size.height)),
        };

        let mut graph = graph.expect("recipes and options admit only the sizes of the network");
        graph.expose_map();
        graph
    }

    /// Like [`Self::graph`], for a ViT that sees only so many patches of each image.
    pub fn graph_of_patches(&self, pixels: u32, n_kept: i64) -> Graph {
        let graph = match self.named() {
            Some(NamedNetwork::Vit(vit)) => vit.build_of_patches(pixels, n_kept).finish().ok(),
            _ => None,
        };
        graph.expect("recipes let only a ViT drop tokens")
    }

    /// Returns none for a module without a feature map. The size must be admitted.
    pub fn map_shapes(&self, pixels: u32) -> Vec<MapShape> {
        self.graph_with_map(Size::square(pixels))
            .map_shapes()
            .expect("the map is checked")
    }

    /// Returns the pixels along a cell of the map's last part; `None` for a module, which takes only the squares that it was saved for.
    pub fn map_stride(&self) -> Option<u32> {
        match &self.graphs {
            Graphs::Layers => Some(ANY_PIXELS / self.map_shapes(ANY_PIXELS).last()?.side as u32),
            Graphs::Named(network) => Some(network.family().stride()),
            Graphs::Module(_) => None,
        }
    }

    /// Returns what precedes a name of the graph in the layout.
    pub fn prefix(&self) -> &'static str {
        if self.is_list_of_layers() { "" } else { PREFIX }
    }

    /// Returns how each parameter of the layout is initialised, if its family says so.
    pub fn initialisation(&self) -> Option<Vec<Initial>> {
        let family = self.named()?.family();
        let tensors = family.build(Size::square(family.stride())).tensors;
        let parameters = self.layout.parameters.iter();
        let names = parameters.map(|parameter| &parameter.name[PREFIX.len()..]);
        Some(names.map(|name| tensors[name].1).collect())
    }

    /// Whether a recipe trains this network, which has a definition. Its estimates may be those of another release.
    pub fn is_in(&self, model: &Model) -> bool {
        let Some((stated, own)) = model.summary().zip(self.model.summary()) else {
            return false;
        };
        (stated.digest, stated.width, stated.pixels, stated.stride)
            == (own.digest, own.width, own.pixels, own.stride)
    }

    /// Returns a tensor of `graph` that is not trained, in float64.
    pub fn fixed_tensor(&self, graph: &Graph, name: &str) -> Option<NamedBytes> {
        let found = graph.constants.get(name);
        tensors::converted(found.or_else(|| self.module()?.fixed_tensor(name))?, Dtype::F64)
    }

    /// Returns the graph's names of the tensors that training changes.
    pub fn trained_names(&self) -> BTreeSet<String> {
        let start = self.prefix().len();
        let tensors = self.layout.tensors(self.layout.prefix()).into_iter();
        tensors.map(|(name, _)| name[start..].to_owned()).collect()
    }

    /// Returns the tensors of the graph, and all others of a module. `encoder` has the trained ones, under their names in the layout.
    pub fn state_dict(&self, encoder: Vec<(String, NamedBytes)>) -> StateDict {
        let names = self.trained_names();
        let mut all = StateDict::new();
        for (name, tensor) in encoder {
            if let Some(name) = name
                .strip_prefix(self.prefix())
                .filter(|name| names.contains(*name))
            {
                all.insert(name.to_owned(), tensor);
            }
        }

        if let Some(module) = self.module() {
            module.complete(&mut all);
        }
        all
    }
}

/// The model has the digest of the definition.
impl PartialEq for Network {
    fn eq(&self, other: &Self) -> bool {
        self.model == other.model
    }
}

impl fmt::Debug for Network {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.model.fmt(formatter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The channels are those of timm's `feature_info`.
    #[test]
    fn each_family_knows_its_feature_map() {
        for (arch, expected) in [
            (Arch::Resnet50, vec![[1024, 10], [2048, 5]]),
            (Arch::MobilenetV3Large, vec![[112, 10], [960, 5]]),
            (Arch::MobilenetV3Small, vec![[48, 10], [576, 5]]),
            (Arch::ConvnextTiny, vec![[384, 10], [768, 5]]),
            (Arch::VitSmall, vec![[384, 10]]),
        ] {
            let network =
                Network::built_in(&Model::of_encoder(arch, PUBLISHED_CHANNELS, Stem::Imagenet)).unwrap();
            let found = network
                .map_shapes(160)
                .into_iter()
                .map(|shape| [shape.width, shape.side]);
            assert_eq!(Vec::from_iter(found), expected, "{arch}");
        }
    }

    /// timm's figures for the encoder at 224 pixels. Its ViT computes every token of the last block.
    #[test]
    fn every_name_builds_a_network_of_the_published_size() {
        let model = |arch| Model::of_encoder(arch, PUBLISHED_CHANNELS, Stem::Imagenet);
        for &arch in Arch::ALL {
            assert!(Network::built_in(&model(arch)).is_some(), "{arch}");
        }

        for (arch, n_parameters, billions) in [
            (Arch::Resnet50, 23_508_032, 4.09),
            (Arch::MobilenetV3Large, 4_202_032, 0.215),
            (Arch::VitSmall, 21_665_664, 4.6 * 11.2 / 12.0),
            (Arch::ConvnextTiny, 27_820_128, 4.46),
        ] {
            let network = Network::built_in(&model(arch)).unwrap();
            let found: i64 = network
                .layout
                .parameters
                .iter()
                .map(crate::layout::Parameter::len)
                .sum();
            let ratio = model(arch).multiply_adds(224) / (billions * 1e9);

            assert_eq!(found, n_parameters, "{arch}");
            assert!((0.98..1.02).contains(&ratio), "{arch}: {ratio}");
        }
    }
}
