//! A user's module, as `python/m2t_backbone` writes it.
//!
//! Its file is the module's state dict, with a [graph](crate::graph) for each admitted image size in its metadata. It is untrusted input.

mod description;
mod readout;
#[cfg(test)]
mod tests;
mod timm;

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use safetensors::SafeTensors;

use crate::BackboneSummary;
use crate::graph::shapes::signed;
use crate::graph::{Graph, Node, Shapes, parameters};
use crate::layout::ParameterLayout;
use crate::tensors::{NamedBytes, encoding};
use description::Description;
pub use readout::Readout;

/// The key of the description in the metadata of a file.
pub const KEY: &str = "m2t_backbone";
/// The key of the shapes of the trained tensors, in the metadata of a definition.
const SHAPES_KEY: &str = "trained";
const VERSION: u64 = 3;

pub struct Module {
    pub(crate) graphs: Vec<Graph>,
    pub mean_and_std: Option<[[f64; 3]; 2]>,
    pub readout: Option<Readout>,
    /// The last layer, if it seems to give logits and the user may not know.
    pub unnoticed_classifier: Option<String>,
    /// As the file has it.
    pub description: String,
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

/// Returns the definition of the module in a file whose tensors have these `shapes`. Calls `read` for the frozen ones.
pub fn definition<'a>(
    description: &str,
    shapes: impl Iterator<Item = (&'a str, &'a [usize])>,
    read: impl Fn(&str) -> io::Result<NamedBytes>,
) -> Result<Vec<u8>, BackboneError> {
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
    encoding::write(&frozen, &about, &mut definition)?;
    Ok(definition)
}

impl Module {
    /// `text` returns an entry of the metadata of the `definition`.
    pub(crate) fn parse<'a>(
        definition: &[u8],
        text: impl Fn(&str) -> &'a str,
    ) -> Result<(Self, ParameterLayout, BackboneSummary), BackboneError> {
        let mut description = Description::parse(text(KEY))?;
        let trained: Shapes = serde_json::from_str(text(SHAPES_KEY)).map_err(invalid)?;

        let file = SafeTensors::deserialize(definition).map_err(invalid)?;
        let frozen: BTreeMap<String, NamedBytes> = file
            .iter()
            .map(|(name, view)| (name.to_owned(), view.into()))
            .collect();
        let constants = description.decode_constants()?;
        description
            .check(&trained, &frozen, &constants)
            .map_err(invalid)?;
        let map_width = description.check_map().map_err(invalid)?;
        let layout =
            parameters::lay_out(&description.graphs, &description.parameters, &trained).map_err(invalid)?;

        let frozen_shapes = Vec::from_iter(frozen.iter().map(|(name, tensor)| (name, &tensor.shape)));
        let structure = serde_json::to_vec(&(text(KEY), &trained, frozen_shapes)).map_err(invalid)?;
        let [n_frozen, n_unused] = description.count_untrained(&frozen);
        let summary = BackboneSummary {
            graph_digest: blake3::hash(&structure).to_string(),
            features: Some(description.features()),
            n_frozen: Some(n_frozen),
            n_unused: Some(n_unused),
            map: description.feature_map(),
            map_width,
            ..BackboneSummary::of(description.name.clone(), &description.graphs, &layout, definition)
        };

        let module = Self {
            unnoticed_classifier: description.unnoticed_classifier(),
            graphs: description.graphs,
            readout: description.readout,
            mean_and_std: description.mean_and_std,
            description: text(KEY).to_owned(),
            frozen,
            constants,
            tied: description.tied,
        };
        Ok((module, layout, summary))
    }

    /// Returns a constant or a frozen tensor.
    pub(crate) fn fixed_tensor(&self, name: &str) -> Option<&NamedBytes> {
        self.constants.get(name).or(self.frozen.get(name))
    }

    /// Returns the names of the frozen tensors that take part in the features.
    pub fn used_frozen_names(&self) -> BTreeSet<String> {
        let nodes = self.graphs.iter().flat_map(|graph| &graph.nodes);
        let used = nodes.filter_map(Node::tensor_name);
        used.filter(|name| self.frozen.contains_key(*name))
            .map(str::to_owned)
            .collect()
    }

    /// Adds the frozen tensors and the further names of tied ones to the trained tensors.
    pub(crate) fn complete(&self, state_dict: &mut BTreeMap<String, NamedBytes>) {
        state_dict.extend(self.frozen.clone());
        for (name, first) in &self.tied {
            state_dict.insert(name.clone(), state_dict[first].clone());
        }
    }
}

pub(crate) fn invalid(problem: impl std::fmt::Display) -> BackboneError {
    BackboneError::Invalid(problem.to_string())
}
