//! Backbones: networks that users bring as a file, which `python/m2t_backbone` writes, and the families that m2t knows by name.
//!
//! The file is a module's state dict, with a [graph] for each admitted image size in its metadata. It is untrusted input.
//!
//! The *definition* of a backbone is all that training does not change: the graphs, the frozen tensors, and the shapes of the
//! others. Every state holds it as the tensor [`DEFINITION`], so checkpoints, spools and mirrors carry it without knowing, and a
//! recipe names it by its digest. A process remembers each definition that it has read, and [`Backbone::of`] looks it up.

pub(crate) mod builder;
mod cost;
mod description;
pub(crate) mod family;
pub mod graph;
mod parameters;
mod readout;
pub mod resizing;
mod shapes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::{fmt, io};

use itertools::Itertools;
use m2t_common::network::{BackboneSummary, Model};
use parking_lot::Mutex;
use safetensors::{Dtype, SafeTensors};

use crate::layout::ParameterLayout;
use crate::snapshot::NamedBytes;
use crate::tensor_table::of_network;
use crate::{safetensors_file, values};
pub use builder::Initial;
use description::Description;
use family::NamedNetwork;
use graph::{Binary, Graph, Node, Op, Shape};
use readout::Readout;
use shapes::signed;

/// The name of the definition among the tensors of a state. It is the last by its name, as it is in a file by its type, so that a
/// reader can hash a state while it streams.
pub const DEFINITION: &str = "user_backbone.definition";
/// Precedes the module's names in a state, where they could otherwise collide with those of the heads.
pub const PREFIX: &str = "module.";
/// The key of the description in the metadata of a file.
pub(crate) const KEY: &str = "m2t_backbone";
/// The key of the shapes of the trained tensors, in the metadata of a definition.
const SHAPES_KEY: &str = "trained";
/// The only key in the definition of a named network, with the version of its format.
const NAMED_KEY: &str = "m2t_network_1";
const VERSION: u64 = 2;

static KNOWN: Mutex<BTreeMap<String, Arc<Backbone>>> = Mutex::new(BTreeMap::new());

type Shapes = BTreeMap<String, Shape>;

pub struct Backbone {
    pub summary: BackboneSummary,
    graphs: Vec<Graph>,
    /// If present, it builds the graph for any size.
    pub(crate) named: Option<NamedNetwork>,
    /// Its names begin with [`PREFIX`].
    pub layout: ParameterLayout,
    pub definition: Arc<NamedBytes>,
    pub(crate) mean_and_std: Option<[[f64; 3]; 2]>,
    pub(crate) readout: Option<Readout>,
    /// The last layer, if it seems to give logits and the user may not know.
    pub unnoticed_classifier: Option<String>,
    /// As the file has it.
    pub(crate) description: String,
    /// The entries of the state dict that training does not change.
    frozen: BTreeMap<String, NamedBytes>,
    constants: BTreeMap<String, NamedBytes>,
    tied: BTreeMap<String, String>,
}

#[derive(Debug, thiserror::Error)]
pub enum BackboneError {
    #[error("it has version {0} of the format, and this m2t reads up to version {VERSION}; upgrade m2t")]
    Version(u64),
    #[error("{0}; save the module again with m2t_backbone.save")]
    Invalid(String),
    #[error(transparent)]
    Read(#[from] io::Error),
}

impl Backbone {
    /// Returns the backbone of a model, if it has one and this process has read it.
    pub fn of(model: &Model) -> Option<Arc<Self>> {
        if let Some(network) = NamedNetwork::of_arch(model.arch) {
            return Self::from_named(&network).ok();
        }
        KNOWN.lock().get(&model.backbone.as_ref()?.digest).cloned()
    }

    /// Reads the description of a file whose tensors have these `shapes`. Calls `read` for the frozen ones.
    pub(crate) fn from_file<'a>(
        description: &str,
        shapes: impl Iterator<Item = (&'a str, &'a [usize])>,
        read: impl Fn(&str) -> io::Result<NamedBytes>,
    ) -> Result<Arc<Self>, BackboneError> {
        let parsed = Description::parse(description)?;
        let names = parsed.trained_names();

        let mut trained = Shapes::new();
        let mut frozen = Vec::new();
        for (name, shape) in shapes {
            if names.contains(name) {
                trained.insert(name.to_owned(), signed(shape));
            } else if !parsed.tied.contains_key(name) {
                frozen.push((name.to_owned(), read(name)?));
            }
        }

        let trained = serde_json::to_string(&trained).map_err(invalid)?;
        let about = BTreeMap::from([(KEY, description.to_owned()), (SHAPES_KEY, trained)]);
        let mut definition = Vec::new();
        safetensors_file::write(&frozen, &about, &mut definition)?;
        Self::from_definition(&definition)
    }

    pub(crate) fn from_named(network: &NamedNetwork) -> Result<Arc<Self>, BackboneError> {
        let about = BTreeMap::from([(NAMED_KEY, serde_json::to_string(network).map_err(invalid)?)]);
        let mut definition = Vec::new();
        safetensors_file::write(&[], &about, &mut definition)?;
        Self::from_definition(&definition)
    }

    /// Checks a definition, and remembers it.
    pub fn from_definition(bytes: &[u8]) -> Result<Arc<Self>, BackboneError> {
        let digest = blake3::hash(bytes).to_string();
        if let Some(known) = KNOWN.lock().get(&digest) {
            return Ok(Arc::clone(known));
        }

        let backbone = Arc::new(Self::parse(bytes, digest.clone())?);
        KNOWN.lock().insert(digest, Arc::clone(&backbone));
        Ok(backbone)
    }

    fn parse(bytes: &[u8], digest: String) -> Result<Self, BackboneError> {
        let (_, header) = SafeTensors::read_metadata(bytes).map_err(invalid)?;
        let text = |key| {
            header
                .metadata()
                .as_ref()
                .and_then(|about| about.get(key))
                .map_or("", String::as_str)
        };
        if !text(NAMED_KEY).is_empty() {
            let network = serde_json::from_str(text(NAMED_KEY)).map_err(invalid)?;
            return Self::build(network, bytes, digest).map_err(invalid);
        }

        let mut description = Description::parse(text(KEY))?;
        let trained: Shapes = serde_json::from_str(text(SHAPES_KEY)).map_err(invalid)?;

        let file = SafeTensors::deserialize(bytes).map_err(invalid)?;
        let frozen: BTreeMap<String, NamedBytes> = file
            .iter()
            .map(|(name, view)| (name.to_owned(), view.into()))
            .collect();
        let constants = description.decode_constants()?;
        description
            .check(&trained, &frozen, &constants)
            .map_err(invalid)?;
        let layout =
            parameters::lay_out(&description.graphs, &description.parameters, &trained).map_err(invalid)?;

        let frozen_shapes = Vec::from_iter(frozen.iter().map(|(name, tensor)| (name, &tensor.shape)));
        let structure = serde_json::to_vec(&(text(KEY), &trained, frozen_shapes)).map_err(invalid)?;

        let features = description.features();
        let [n_frozen, n_unused] = description.count_untrained(&frozen);
        let mut backbone = Self {
            unnoticed_classifier: description.unnoticed_classifier(),
            readout: description.readout,
            mean_and_std: description.mean_and_std,
            description: text(KEY).to_owned(),
            frozen,
            constants,
            tied: description.tied,
            ..Self::of_graphs(description.name, description.graphs, layout, bytes, digest)
        };
        backbone.summary.features = Some(features);
        backbone.summary.n_frozen = Some(n_frozen);
        backbone.summary.n_unused = Some(n_unused);
        backbone.summary.graph_digest = blake3::hash(&structure).to_string();
        Ok(backbone)
    }

    /// The graphs at the usual sizes give the layout and the costs.
    fn build(network: NamedNetwork, bytes: &[u8], digest: String) -> Result<Self, String> {
        let trained = network.shapes()?;
        let stride = network.family().stride();
        let sizes = BackboneSummary::usual_sizes(stride).into_iter();
        let graphs: Vec<Graph> = sizes
            .map(|pixels| network.family().build(pixels).finish())
            .try_collect()?;
        let layout = parameters::lay_out(&graphs, &trained.keys().cloned().collect(), &trained)?;

        let mut backbone = Self::of_graphs(network.name(), graphs, layout, bytes, digest);
        backbone.summary.stride = Some(stride);
        backbone.named = Some(network);
        Ok(backbone)
    }

    fn of_graphs(
        name: String,
        graphs: Vec<Graph>,
        layout: ParameterLayout,
        bytes: &[u8],
        digest: String,
    ) -> Self {
        Self {
            summary: summary(name, &graphs, &layout, bytes.len(), digest),
            definition: Arc::new(NamedBytes {
                dtype: Dtype::U8,
                shape: vec![bytes.len()],
                bytes: bytes.to_vec(),
            }),
            graphs,
            layout,
            named: None,
            mean_and_std: None,
            readout: None,
            unnoticed_classifier: None,
            description: String::new(),
            frozen: BTreeMap::new(),
            constants: BTreeMap::new(),
            tied: BTreeMap::new(),
        }
    }

    /// Returns `None` for a size that the backbone does not admit.
    pub fn graph(&self, pixels: u32) -> Option<Graph> {
        self.summary.admit(pixels).ok()?;
        match &self.named {
            Some(network) => network.family().build(pixels).finish().ok(),
            None => self.graphs.iter().find(|graph| graph.pixels == pixels).cloned(),
        }
    }

    /// Returns how each parameter of the layout is initialised; `None` for a user's module.
    pub fn initialisation(&self) -> Option<Vec<Initial>> {
        let family = self.named.as_ref()?.family();
        let tensors = family.build(family.stride()).tensors;
        let names = self
            .layout
            .parameters
            .iter()
            .map(|parameter| &parameter.name[PREFIX.len()..]);
        Some(names.map(|name| tensors[name].1).collect())
    }

    /// Whether a recipe trains this backbone. Its estimates may be those of another release.
    pub fn is_in(&self, model: &Model) -> bool {
        let own = &self.summary;
        let Some(stated) = &model.backbone else {
            return Self::of(model).is_some_and(|of_arch| of_arch.summary.digest == own.digest);
        };
        (&stated.digest, stated.width, &stated.pixels, stated.stride)
            == (&own.digest, own.width, &own.pixels, own.stride)
    }

    /// Returns a constant or a frozen tensor, in float64.
    pub fn fixed_tensor(&self, name: &str) -> Option<NamedBytes> {
        values::converted(self.constants.get(name).or(self.frozen.get(name))?, Dtype::F64)
    }

    /// Returns the module's names of the tensors that training changes.
    pub(crate) fn trained_names(&self) -> BTreeSet<String> {
        let tensors = of_network(&self.layout, self.layout.prefix()).into_iter();
        tensors.map(|(name, _)| name[PREFIX.len()..].to_owned()).collect()
    }

    /// Like [`Self::trained_names`], with the frozen tensors that take part in the features.
    pub(crate) fn used_names(&self) -> BTreeSet<String> {
        let mut names = self.trained_names();
        for node in self.graphs.iter().flat_map(|graph| &graph.nodes) {
            if let Op::Tensor { name, .. } = &node.op
                && self.frozen.contains_key(name)
            {
                names.insert(name.clone());
            }
        }
        names
    }

    /// Returns the module's whole state dict. `encoder` has the trained tensors, under their names in the layout.
    pub(crate) fn state_dict(&self, encoder: Vec<(String, NamedBytes)>) -> Vec<(String, NamedBytes)> {
        let names = self.trained_names();
        let mut all = self.frozen.clone();
        for (name, tensor) in encoder {
            if let Some(name) = name.strip_prefix(PREFIX).filter(|name| names.contains(*name)) {
                all.insert(name.to_owned(), tensor);
            }
        }

        for (name, first) in &self.tied {
            all.insert(name.clone(), all[first].clone());
        }
        all.into_iter().collect()
    }
}

impl fmt::Debug for Backbone {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.summary.fmt(formatter)
    }
}

fn summary(
    name: String,
    graphs: &[Graph],
    layout: &ParameterLayout,
    n_bytes: usize,
    digest: String,
) -> BackboneSummary {
    let features = graphs[0].nodes.last().expect("the graphs are checked");
    let tensors = of_network(layout, layout.prefix());
    let norm_widths = layout.norms.iter().map(|norm| norm.channels as u32);

    BackboneSummary {
        name,
        graph_digest: digest.clone(),
        digest,
        width: features.shape[1] as u32,
        pixels: graphs.iter().map(|graph| graph.pixels).collect(),
        multiply_adds: graphs.iter().map(cost::multiply_adds).collect(),
        activations: graphs.iter().map(cost::n_activations).collect(),
        n_parameters: layout
            .parameters
            .iter()
            .map(|parameter| parameter.len().unsigned_abs())
            .sum(),
        n_channels: layout.prefix().n_channels.unsigned_abs(),
        norm_widths: norm_widths.sorted().dedup().collect(),
        n_tensors: tensors.len() as u64,
        longest_name: tensors
            .iter()
            .map(|(name, _)| name.len() as u64)
            .max()
            .unwrap_or(0),
        n_bytes: n_bytes as u64,
        stride: None,
        has_layer_norm: graphs[0].nodes.iter().any(|node| is_layer_norm(node, &graphs[0])),
        features: None,
        n_frozen: None,
        n_unused: None,
    }
}

/// Also recognises an RMSNorm, or a LayerNorm that is written out, by the mean of squares along one dimension.
fn is_layer_norm(node: &Node, graph: &Graph) -> bool {
    match &node.op {
        Op::LayerNorm { .. } => true,
        Op::Mean { dims } => {
            let input = &graph.nodes[node.inputs[0]];
            let is_product = input.op == Op::Binary(Binary::Mul) && input.inputs[0] == input.inputs[1];
            let is_square = is_product || input.op == Op::Power { exponent: 2.0 };
            let is_of_images = node.shape.iter().any(|side| *side < 0);
            is_square && is_of_images && dims.len() == 1
        }
        _ => false,
    }
}

fn invalid(problem: impl fmt::Display) -> BackboneError {
    BackboneError::Invalid(problem.to_string())
}
