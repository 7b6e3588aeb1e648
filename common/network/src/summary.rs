//! What a recipe says about a ViT, a ConvNeXt or the network of a backbone file. Only trainers read its graphs.

use itertools::Itertools;
use serde::{Deserialize, Serialize};

use crate::graph::{Binary, Graph, Node, Op, cost};
use crate::layout::ParameterLayout;

/// The time of a MAC and of an activation, in MACs of a ResNet with their share of its activations.
const WORK_PER_MULTIPLY_ADD: f64 = 0.8;
const WORK_PER_ACTIVATION: f64 = 150.0;

/// The feature map of a convnet.
pub(crate) const LAST_STAGES: &str = "the last two stages";

/// The table `[backbone]`, which `--init` fills in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackboneSummary {
    pub name: String,
    /// BLAKE3 of its definition: the graphs and the frozen tensors.
    pub digest: String,
    /// BLAKE3 of the graphs and shapes, which other random weights do not change.
    pub graph_digest: String,
    /// Number of features.
    pub width: u32,
    /// The image sizes that it admits. The next two lists have the cost of one view at each.
    pub pixels: Vec<u32>,
    pub multiply_adds: Vec<u64>,
    pub activations: Vec<u64>,
    pub n_parameters: u64,
    /// Channels of all BatchNorm layers.
    pub n_channels: u64,
    /// The different numbers of channels that these layers have.
    pub norm_widths: Vec<u32>,
    /// This and the rest bound the size of a checkpoint.
    pub n_tensors: u64,
    pub longest_name: u64,
    /// Size of the definition.
    pub n_bytes: u64,
    /// If present, it admits every size from this one on, and multiples of it suit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stride: Option<u32>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_layer_norm: bool,
    /// Where a user's module has its features, such as `the input of model.fc`. Absent, like the rest, for a named network, or if the
    /// run did not record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub features: Option<String>,
    /// Parameters that take part in the features, and that the user has frozen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub n_frozen: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub n_unused: Option<u64>,
    /// Where a user's module has its feature map, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub map: Option<String>,
    /// Channels of all parts of that map.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub map_width: Option<u32>,
}

impl BackboneSummary {
    pub(crate) fn of(name: String, graphs: &[Graph], layout: &ParameterLayout, definition: &[u8]) -> Self {
        let digest = blake3::hash(definition).to_string();
        let features = graphs[0].nodes.last().expect("the graphs are checked");
        let tensors = layout.tensors(layout.prefix());
        let norm_widths = layout.norms.iter().map(|norm| norm.channels as u32);

        Self {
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
            n_bytes: definition.len() as u64,
            stride: None,
            has_layer_norm: graphs[0].nodes.iter().any(|node| is_layer_norm(node, &graphs[0])),
            features: None,
            n_frozen: None,
            n_unused: None,
            map: None,
            map_width: None,
        }
    }

    /// Names the feature map, for people; `None` for a module without one.
    pub fn feature_map(&self) -> Option<String> {
        match self.stride {
            None => self.map.clone(),
            Some(_) if self.is_vit() => Some("the patch tokens".to_owned()),
            Some(_) => Some(LAST_STAGES.to_owned()),
        }
    }

    pub(crate) fn is_vit(&self) -> bool {
        self.stride.is_some() && !self.name.contains("convnext")
    }

    /// Whether the text can stand in messages, pages and cards as it is.
    pub fn is_name(text: &str) -> bool {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
        (1..=64).contains(&text.len()) && text.chars().all(is_plain)
    }

    /// Returns the sizes at which a network with this stride states its costs.
    pub fn usual_sizes(stride: u32) -> Vec<u32> {
        [224, 160, 128, 96, 64, 32]
            .into_iter()
            .map(|pixels| nearest_multiple(pixels, stride))
            .dedup()
            .collect()
    }

    /// Returns the keys that select this network, as values of `--set`.
    pub fn sets(&self) -> Vec<String> {
        let table = toml::Table::try_from(self).expect("a summary is plain data");
        let keys = table.iter().map(|(key, value)| format!("backbone.{key}={value}"));
        ["arch=backbone".to_owned()].into_iter().chain(keys).collect()
    }

    /// Returns the admitted size that is nearest to `pixels`; of two, the smaller.
    pub fn nearest_size(&self, pixels: u32) -> u32 {
        self.stride.map_or_else(
            || self.nearest_listed(pixels),
            |stride| nearest_multiple(pixels, stride),
        )
    }

    fn nearest_listed(&self, pixels: u32) -> u32 {
        let sizes = self.pixels.iter().copied();
        sizes
            .min_by_key(|&size| (size.abs_diff(pixels), size))
            .unwrap_or(pixels)
    }

    /// Fails with a clause that follows the size in a message.
    pub fn admit(&self, pixels: u32) -> Result<(), String> {
        match self.stride {
            Some(stride) if pixels < stride => {
                return Err(format!(
                    "is too small for {}, which cuts images into patches of {stride} pixels; give at least {stride}",
                    self.name
                ));
            }
            None if !self.pixels.contains(&pixels) => {}
            _ => return Ok(()),
        }
        Err(format!(
            "is not among the image sizes of {} ({}); choose one of them, or save the module with other pixels",
            self.name,
            self.pixels.iter().sorted().format(", ")
        ))
    }

    /// Like [`Self::admit`], with a whole message.
    pub fn admit_option(&self, pixels: u32) -> Result<(), String> {
        self.admit(pixels)
            .map_err(|problem| format!("{pixels} pixels {problem}"))
    }

    pub(crate) fn work(&self, pixels: u32) -> f64 {
        WORK_PER_MULTIPLY_ADD * self.cost(&self.multiply_adds, pixels)
            + WORK_PER_ACTIVATION * self.cost(&self.activations, pixels)
    }

    /// Returns the entry of `costs` for the nearest listed size, scaled by the area.
    pub(crate) fn cost(&self, costs: &[u64], pixels: u32) -> f64 {
        let nearest = self.nearest_listed(pixels);
        let ratio = f64::from(self.nearest_size(pixels)) / f64::from(nearest);
        let found = self.pixels.iter().zip(costs).find(|(size, _)| **size == nearest);
        found.map_or(0.0, |(_, cost)| *cost as f64 * ratio * ratio)
    }
}

fn nearest_multiple(pixels: u32, stride: u32) -> u32 {
    let stride = stride.clamp(1, 4096);
    ((pixels + (stride - 1) / 2) / stride).max(1) * stride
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
