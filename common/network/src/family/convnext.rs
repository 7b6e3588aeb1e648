//! ConvNeXt (arXiv 2201.03545) and ConvNeXt V2 (arXiv 2301.00808). The tensors keep the names of the library that they came from.
//!
//! The features are the pooled map after the last norm. Between the layers, maps are [B, H, W, C].

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Family, Library, MOST_BLOCKS, NamedNetwork, of_encoder, side_of};
use crate::family::{require_known_arguments, setting, timm_architecture};
use crate::graph::builder::{Builder, IMAGES, Initial, convolution};
use crate::graph::feature_map::MapLayout;
use crate::graph::{Binary, Op, Size, Unary};
use crate::tensors::source::{SourceTensors, take_prefix};

const EPSILON: f64 = 1e-6;
const VERSIONS: [&str; 2] = ["convnext", "convnextv2"];
/// timm's other variants have another stem, norm or epsilon. The first four have 1×1 convolutions in place of linear layers.
const SIZES: [&str; 10] = [
    "atto", "femto", "pico", "nano", "tiny", "small", "base", "large", "xlarge", "huge",
];
/// timm's arguments that show in the tensors, or leave the features as they are.
const KNOWN_ARGUMENTS: [&str; 9] = [
    "conv_mlp",
    "depths",
    "dims",
    "head_init_scale",
    "in_chans",
    "ls_init_value",
    "num_classes",
    "patch_size",
    "pretrained",
];

const IN_TIMM: Names = Names {
    stem: "stem.0",
    stem_norm: "stem.1",
    stages: "stages",
    downsample: "downsample",
    blocks: "blocks",
    in_block: ["conv_dw", "norm", "mlp.fc1", "mlp.grn", "mlp.fc2", "gamma"],
    last_norm: "head.norm",
};
const IN_TRANSFORMERS: Names = Names {
    stem: "embeddings.patch_embeddings",
    stem_norm: "embeddings.layernorm",
    stages: "encoder.stages",
    downsample: "downsampling_layer",
    blocks: "layers",
    in_block: [
        "dwconv",
        "layernorm",
        "pwconv1",
        "grn",
        "pwconv2",
        "layer_scale_parameter",
    ],
    last_norm: "layernorm",
};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Convnext {
    /// The library's. Only that of transformers has a `model_type`.
    config: Value,
    patch: u16,
    widths: [u16; 4],
    depths: [usize; 4],
    has_layer_scale: bool,
    has_conv_mlp: bool,
}

struct Names {
    stem: &'static str,
    stem_norm: &'static str,
    stages: &'static str,
    downsample: &'static str,
    blocks: &'static str,
    in_block: [&'static str; 6],
    last_norm: &'static str,
}

/// Returns what the network keeps of its `config.json`; `None` for another kind of model.
fn describe(config: &Value) -> Option<Result<Value, String>> {
    if let Some(architecture) = timm_architecture(config) {
        let (version, size) = architecture.split_once('_')?;
        let checked = require_known_arguments(config, "avg", &KNOWN_ARGUMENTS);
        let is_known = VERSIONS.contains(&version) && SIZES.contains(&size);
        return is_known.then_some(checked.map(|()| json!({ "architecture": architecture })));
    }

    if !VERSIONS.contains(&config["model_type"].as_str()?) {
        None
    } else if config.get("hidden_act").is_some_and(|name| name != "gelu") {
        Some(Err(setting(config, "hidden_act")))
    } else if config["auto_map"]["AutoModel"].is_string() {
        Some(Err(setting(config, "auto_map")))
    } else {
        Some(Ok(of_encoder(config)))
    }
}

impl Family for Convnext {
    fn accepts(config: &Value) -> Option<Result<(), String>> {
        Some(describe(config)?.map(drop))
    }

    fn read(
        config: &Value,
        mut tensors: SourceTensors,
        _: Option<u32>,
    ) -> Result<(Self, SourceTensors), String> {
        let config = &describe(config).ok_or("it is no ConvNeXt")??;
        for prefix in ["convnext.", "convnextv2.", "timm_model."] {
            let inner = take_prefix(&mut tensors, prefix);
            tensors.extend(inner);
        }
        tensors.retain(|name, _| !name.starts_with("classifier.") && !name.starts_with("head.fc."));

        let names = Names::of(config);
        let depthwise = |stage, block| format!("{}.weight", names.of_block(stage, block)[0]);
        let depth = |stage| (1..MOST_BLOCKS).find(|&block| !tensors.contains_key(&depthwise(stage, block)));
        let [_, _, hidden, _, _, scale] = names.of_block(0, 0);

        let network = Self {
            config: config.clone(),
            patch: side_of(&tensors, &format!("{}.weight", names.stem), 2),
            widths: std::array::from_fn(|stage| side_of(&tensors, &depthwise(stage, 0), 0)),
            depths: std::array::from_fn(|stage| depth(stage).unwrap_or(MOST_BLOCKS)),
            has_layer_scale: tensors.contains_key(&scale),
            has_conv_mlp: tensors
                .get(&format!("{hidden}.weight"))
                .is_some_and(|weight| weight.shape.len() == 4),
        };
        Ok((network, tensors))
    }

    fn check(&self) -> Result<(), String> {
        if !(1..=64).contains(&self.patch) || self.depths.iter().any(|depth| *depth > MOST_BLOCKS) {
            return Err("its patches or its depths are out of bounds".to_owned());
        }
        if self
            .config
            .get("depths")
            .is_some_and(|stated| *stated != json!(self.depths))
        {
            return Err(format!("its stages have {:?} blocks", self.depths));
        }
        Ok(())
    }

    fn stride(&self) -> u32 {
        8 * u32::from(self.patch)
    }

    fn build(&self, size: Size) -> Builder {
        let names = Names::of(&self.config);
        let widths = self.widths.map(i64::from);
        let patch = i64::from(self.patch);

        let mut graph = Builder::new(size);
        let mut x = graph.layer(
            names.stem,
            convolution(patch, 0, 1),
            IMAGES,
            &[widths[0], 3, patch, patch],
        );
        x = graph.permute(x, &[0, 2, 3, 1]);
        x = normalise(&mut graph, names.stem_norm, x, widths[0]);

        for (stage, width) in widths.into_iter().enumerate() {
            if let Some(&from) = widths[..stage].last() {
                let name = format!("{}.{stage}.{}", names.stages, names.downsample);
                x = normalise(&mut graph, &format!("{name}.0"), x, from);
                x = convolve(
                    &mut graph,
                    &format!("{name}.1"),
                    convolution(2, 0, 1),
                    x,
                    &[width, from, 2, 2],
                );
            }
            for block in 0..self.depths[stage] {
                x = self.block(&mut graph, &names.of_block(stage, block), x, width);
            }
            graph.end_stage(x, MapLayout::ChannelsLast);
        }

        let usual = if is_of_timm(&self.config) { EPSILON } else { 1e-12 };
        let epsilon = self.config["layer_norm_eps"].as_f64().unwrap_or(usual);
        x = graph.node(Op::Mean { dims: vec![1, 2] }, &[x]);
        x = graph.reshape(x, &[-1, widths[3]]);
        graph.layer(names.last_norm, Op::LayerNorm { epsilon }, x, &[widths[3]]);
        graph
    }

    fn library(&self, _pixels: Option<u32>) -> Library {
        if !is_of_timm(&self.config) {
            return Library::Transformers {
                config: self.config.clone(),
                class: if self.is_v2() { "ConvNextV2" } else { "ConvNext" },
                features: ".pooler_output",
                n_classifier_inputs: 1,
            };
        }

        let arguments = json!({
            "patch_size": self.patch,
            "dims": self.widths,
            "depths": self.depths,
            "conv_mlp": self.has_conv_mlp,
            "ls_init_value": self.has_layer_scale.then_some(1e-6),
        });
        Library::Timm {
            config: json!({ "architecture": self.config["architecture"], "model_args": arguments }),
            first_conv: IN_TIMM.stem,
            classifier: "head.fc",
        }
    }
}

impl Convnext {
    pub(crate) fn of_size(architecture: &str, first_width: u16, depths: [usize; 4]) -> NamedNetwork {
        NamedNetwork::Convnext(Box::new(Self {
            config: json!({ "architecture": architecture }),
            patch: 4,
            widths: [1, 2, 4, 8].map(|factor| factor * first_width),
            depths,
            has_layer_scale: !architecture.starts_with(VERSIONS[1]),
            has_conv_mlp: SIZES[..4].iter().any(|small| architecture.ends_with(small)),
        }))
    }

    fn is_v2(&self) -> bool {
        let name = self.config["model_type"]
            .as_str()
            .or(self.config["architecture"].as_str());
        name.is_some_and(|name| name.starts_with(VERSIONS[1]))
    }

    fn block(&self, graph: &mut Builder, names: &[String; 6], shortcut: usize, width: i64) -> usize {
        let [depthwise, norm, hidden, response_norm, output, scale] = names;
        let mut x = convolve(
            graph,
            depthwise,
            convolution(1, 3, width),
            shortcut,
            &[width, 1, 7, 7],
        );
        x = normalise(graph, norm, x, width);

        x = self.pointwise(graph, hidden, x, [4 * width, width]);
        x = graph.node(Op::Unary(Unary::Gelu), &[x]);
        if self.is_v2() {
            x = self.normalise_response(graph, response_norm, x, 4 * width);
        }
        x = self.pointwise(graph, output, x, [width, 4 * width]);

        if self.has_layer_scale {
            let scale = graph.tensor(scale, &[width], Initial::Constant(1e-6));
            x = graph.multiply(x, scale);
        }
        graph.add(x, shortcut)
    }

    fn pointwise(&self, graph: &mut Builder, name: &str, x: usize, [to, from]: [i64; 2]) -> usize {
        if self.has_conv_mlp {
            convolve(graph, name, convolution(1, 0, 1), x, &[to, from, 1, 1])
        } else {
            graph.layer(name, Op::Linear, x, &[to, from])
        }
    }

    /// Global response normalisation, as x · (1 + weight · share) + bias, which takes two passes over the map.
    fn normalise_response(&self, graph: &mut Builder, name: &str, x: usize, width: i64) -> usize {
        let shape: &[i64] = if is_of_timm(&self.config) {
            &[width]
        } else {
            &[1, 1, 1, width]
        };
        let [weight, bias] = ["weight", "bias"]
            .map(|part| graph.tensor(&format!("{name}.{part}"), shape, Initial::Constant(0.0)));
        let [epsilon, one] = [EPSILON, 1.0].map(|number| graph.constant(Vec::new(), &[number]));

        let norms = graph.node(Op::Norm { dims: vec![1, 2] }, &[x]);
        let mean = graph.node(Op::Mean { dims: vec![3] }, &[norms]);
        let mean = graph.add(mean, epsilon);
        let shares = graph.node(Op::Binary(Binary::Div), &[norms, mean]);

        let factors = graph.multiply(shares, weight);
        let factors = graph.add(factors, one);
        let scaled = graph.multiply(x, factors);
        graph.add(scaled, bias)
    }
}

impl Names {
    fn of(config: &Value) -> &'static Self {
        if is_of_timm(config) {
            &IN_TIMM
        } else {
            &IN_TRANSFORMERS
        }
    }

    fn of_block(&self, stage: usize, block: usize) -> [String; 6] {
        self.in_block
            .map(|layer| format!("{}.{stage}.{}.{block}.{layer}", self.stages, self.blocks))
    }
}

fn is_of_timm(config: &Value) -> bool {
    config["model_type"].is_null()
}

fn normalise(graph: &mut Builder, name: &str, x: usize, width: i64) -> usize {
    graph.layer(name, Op::LayerNorm { epsilon: EPSILON }, x, &[width])
}

fn convolve(graph: &mut Builder, name: &str, op: Op, x: usize, shape: &[i64]) -> usize {
    let maps = graph.permute(x, &[0, 3, 1, 2]);
    let maps = graph.layer(name, op, maps, shape);
    graph.permute(maps, &[0, 2, 3, 1])
}
