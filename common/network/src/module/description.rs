//! The JSON in the metadata of a backbone file, and its checks.

use std::collections::{BTreeMap, BTreeSet};

use crate::BackboneSummary;
use base64::prelude::{BASE64_STANDARD, Engine};
use itertools::Itertools;
use safetensors::Dtype;
use serde::Deserialize;

use super::readout::{self, Readout};
use super::{BackboneError, VERSION, invalid};
use crate::graph::Shapes;
use crate::graph::feature_map::MapLayout;
use crate::graph::shapes::{self, signed};
use crate::graph::{Graph, Op};
use crate::layout::STATISTICS;
use crate::tensors::NamedBytes;

const FIRST_VERSION_WITH_MAP: u64 = 3;
const MOST_GRAPHS: usize = 32;
const MOST_FEATURES: i64 = 65_536;
const MOST_PARAMETERS: u64 = 100_000_000_000;
/// Tied names may repeat a file's tensors so often, beyond some bytes that any machine has.
const MOST_COPIES: f64 = 64.0;
const FREE_BYTES_OF_COPIES: f64 = 256e6;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Description {
    version: u64,
    pub(super) name: String,
    /// The trained ones.
    pub(super) parameters: BTreeSet<String>,
    /// Maps each further name of a tensor to its first.
    pub(super) tied: BTreeMap<String, String>,
    /// The first is for the size that the weights were made for.
    pub(super) graphs: Vec<Graph>,
    constants: BTreeMap<String, Constant>,
    pub(super) mean_and_std: Option<[[f64; 3]; 2]>,
    /// Absent in version 1, and if a function of the user's computes the features.
    pub(super) readout: Option<Readout>,
    /// Parameters that take part in the features without being trained. Absent in version 1, like the next.
    n_frozen: Option<u64>,
    n_unused: Option<u64>,
    /// The layer of each part of the graphs' feature map. An empty name stands for the module.
    #[serde(default)]
    map_layers: Vec<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Constant {
    shape: Vec<usize>,
    /// Little-endian float64, in base64.
    values: String,
}

impl Description {
    pub(super) fn parse(json: &str) -> Result<Self, BackboneError> {
        #[derive(Deserialize)]
        struct Versioned {
            version: u64,
        }

        let Versioned { version } = serde_json::from_str(json).map_err(invalid)?;
        if !(1..=VERSION).contains(&version) {
            return Err(BackboneError::Version(version));
        }
        serde_json::from_str(json).map_err(invalid)
    }

    /// Returns the names of the parameters, and of the statistics of the BatchNorm layers.
    pub(super) fn trained_names(&self) -> BTreeSet<String> {
        let mut names = self.parameters.clone();
        for node in self.graphs.iter().flat_map(|graph| &graph.nodes) {
            if let Op::BatchNorm { name, .. } = &node.op {
                names.extend(STATISTICS.map(|what| format!("{name}.{what}")));
            }
        }
        names
    }

    pub(super) fn decode_constants(&self) -> Result<BTreeMap<String, NamedBytes>, BackboneError> {
        let mut constants = BTreeMap::new();
        for (name, Constant { shape, values }) in &self.constants {
            let bytes = BASE64_STANDARD.decode(values).map_err(invalid)?;
            let n_bytes = shapes::n_elements(&signed(shape))
                .and_then(|n| (n.unsigned_abs() as usize).checked_mul(size_of::<f64>()));
            if n_bytes != Some(bytes.len()) {
                return Err(invalid(format!("the constant {name:?} does not fill its shape")));
            }
            constants.insert(
                name.clone(),
                NamedBytes {
                    dtype: Dtype::F64,
                    shape: shape.clone(),
                    bytes,
                },
            );
        }
        Ok(constants)
    }

    /// Infers the shapes of the graphs, too. The error is a clause.
    pub(super) fn check(
        &mut self,
        trained: &Shapes,
        frozen: &BTreeMap<String, NamedBytes>,
        constants: &BTreeMap<String, NamedBytes>,
    ) -> Result<(), String> {
        let sizes = BTreeSet::from_iter(self.graphs.iter().map(|graph| graph.pixels));
        if !(1..=MOST_GRAPHS).contains(&sizes.len()) || sizes.range(8..=4096).count() != self.graphs.len() {
            return Err(format!(
                "it needs 1 to {MOST_GRAPHS} different image sizes, between 8 and 4096 pixels"
            ));
        }
        if !BackboneSummary::is_name(&self.name) || self.parameters.is_empty() {
            return Err("it needs a plain name, and a parameter to train".to_owned());
        }

        let names = self.trained_names();
        let is_stored = |name: &String| names.contains(name) || frozen.contains_key(name);
        if let Some((name, _)) = self
            .tied
            .iter()
            .find(|(name, first)| is_stored(name) || !is_stored(first))
        {
            return Err(format!("{name:?} is not a second name of a tensor"));
        }
        self.check_size_of_copies(trained, frozen)?;

        let shape_of = |name: &str| {
            if self.parameters.contains(name) {
                return trained
                    .get(name)
                    .filter(|shape| shape.iter().all(|side| *side > 0))
                    .cloned();
            }
            let fixed = constants.get(name).or(frozen.get(name))?;
            matches!(fixed.dtype, Dtype::F64 | Dtype::F32 | Dtype::F16 | Dtype::BF16)
                .then(|| signed(&fixed.shape))
        };
        for graph in &mut self.graphs {
            shapes::infer(graph, shapes::MOST_ELEMENTS, shape_of)?;
        }

        let outputs = self.graphs.iter().map(|graph| Some(&*graph.nodes.last()?.shape));
        match outputs.dedup().exactly_one() {
            Ok(Some([-1, 1..=MOST_FEATURES])) => Ok(()),
            _ => Err(format!(
                "its graphs must all give the same number of features, at most {MOST_FEATURES}"
            )),
        }
    }

    /// An export has a copy of a tensor for each of its names. `save` writes these copies too, but a file need not have them.
    fn check_size_of_copies(
        &self,
        trained: &Shapes,
        frozen: &BTreeMap<String, NamedBytes>,
    ) -> Result<(), String> {
        let size = |name: &String| match frozen.get(name) {
            Some(tensor) => tensor.bytes.len() as f64,
            None => trained
                .get(name)
                .into_iter()
                .flatten()
                .fold(4.0, |size, &side| size * side as f64),
        };

        let stored: f64 = trained.keys().chain(frozen.keys()).map(size).sum();
        let copies: f64 = self.tied.values().map(size).sum();
        if copies > FREE_BYTES_OF_COPIES + MOST_COPIES * stored {
            return Err(format!(
                "its tied names repeat its tensors more than {MOST_COPIES} times"
            ));
        }
        Ok(())
    }

    /// Returns the numbers of frozen and of unused parameters. Like the methods below, it needs a [checked](Self::check) description.
    pub(super) fn count_untrained(&self, frozen: &BTreeMap<String, NamedBytes>) -> [u64; 2] {
        let graph = &self.graphs[0];
        let used = BTreeSet::from_iter(graph.nodes.iter().filter_map(|node| match &node.op {
            Op::Tensor { name, .. } => Some(name),
            _ => None,
        }));

        // In version 1, only the names tell parameters from buffers.
        let mut n_frozen = 0;
        let mut n_unused = 0;
        for (name, tensor) in frozen {
            if name.ends_with("weight") || name.ends_with("bias") {
                let count = if used.contains(name) {
                    &mut n_frozen
                } else {
                    &mut n_unused
                };
                *count += tensor.shape.iter().product::<usize>() as u64;
            }
        }

        let counts = [
            self.n_frozen.unwrap_or(n_frozen),
            self.n_unused.unwrap_or(n_unused),
        ];
        counts.map(|count| count.min(MOST_PARAMETERS))
    }

    /// Returns the channels of all parts of the feature map, if there is one. The error is a clause.
    pub(super) fn check_map(&self) -> Result<Option<u32>, String> {
        let mut of_sizes = BTreeSet::new();
        for graph in &self.graphs {
            of_sizes.insert(Vec::from_iter(
                graph.map_shapes()?.iter().map(|shape| shape.width),
            ));
        }
        let Ok(widths) = of_sizes.into_iter().exactly_one() else {
            return Err("its feature map must have the same channels at every image size".to_owned());
        };

        if widths.len() != self.map_layers.len() {
            return Err("it must name one layer for each part of its feature map".to_owned());
        }
        if widths.is_empty() {
            return Ok(None);
        }
        if self.version < FIRST_VERSION_WITH_MAP {
            return Err(format!(
                "version {} of the format has no feature map",
                self.version
            ));
        }

        match widths.iter().sum() {
            width @ 1..=MOST_FEATURES => Ok(Some(width as u32)),
            _ => Err(format!(
                "its feature map may have at most {MOST_FEATURES} channels"
            )),
        }
    }

    pub(super) fn feature_map(&self) -> Option<String> {
        let what = match self.graphs[0].map[..] {
            [] => return None,
            [part] if matches!(part.layout, MapLayout::Tokens { .. }) => "patch tokens",
            [_] => "map",
            _ => "maps",
        };

        let mut layers = self.map_layers.iter().map(|name| match name.as_str() {
            "" => "the module".to_owned(),
            name => readout::plain(name),
        });
        Some(format!("the {what} of {}", layers.join(" and ")))
    }

    pub(super) fn features(&self) -> String {
        match &self.readout {
            Some(readout) if !readout.is_whole_module() => readout.to_string(),
            _ => format!("the output after {}", readout::last_layer(&self.graphs[0])),
        }
    }

    /// The exporter of version 1 took a wrapped classifier's logits for its features, without a warning.
    pub(super) fn unnoticed_classifier(&self) -> Option<String> {
        readout::classifier(&self.graphs[0]).filter(|_| self.version == 1)
    }
}
