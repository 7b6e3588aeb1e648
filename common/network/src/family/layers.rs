//! ResNet and MobileNetV3 are each described once as a list of [`Layer`]s. Their graphs, tensor names, initialisation, import and
//! exports all follow from that list.

use derive_more::Display;
use serde::{Deserialize, Serialize};

use crate::graph::builder::{Builder, IMAGES, convolution};
use crate::graph::feature_map::MapLayout;
use crate::graph::{Binary, Graph, Op, Pool, Size, Unary};
use crate::layout::{EPSILON, ParameterLayout, ParameterRole};

const MAX_POOL: Pool = Pool {
    kernel_size: [3; 2],
    stride: [2; 2],
    padding: [1; 2],
    ceil_mode: false,
    count_include_pad: false,
};

/// The value of `channels` in the published networks.
pub const PUBLISHED_CHANNELS: u32 = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Display)]
#[display(rename_all = "lowercase")]
#[serde(rename_all = "lowercase")]
pub enum Stem {
    /// 7×7 convolution of stride 2, then 3×3 max pooling of stride 2. As published, for 224 pixels.
    Imagenet,
    /// 3×3 convolution of stride 1 without pooling, for small images.
    Small,
}

/// What the networks of a family share besides their layers.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct FamilyTraits {
    /// As model cards tag it.
    pub tag: &'static str,
    /// How much longer a multiply-add takes than in a ResNet.
    pub slowness: f64,
    /// `channels` must be a multiple of this.
    pub channel_step: u32,
    pub has_small_stem: bool,
    /// The largest image size of a distillation on CPUs. A step takes about the same time in every family.
    pub distilled_pixels: u32,
    /// The last layer of a classifier in timm, and in torchvision.
    pub timm_classifier: &'static str,
    pub torchvision_classifier: &'static str,
    /// Of torchvision's BatchNorm layers. timm's have [`EPSILON`].
    pub torchvision_epsilon: f64,
}

/// Maps [B, C, H, W] to another such tensor. After [`Layer::AveragePool`], H and W are 1.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Layer {
    Convolution(Convolution),
    /// 3×3 with a stride of 2.
    MaxPool,
    /// Over all positions.
    AveragePool {
        name: String,
    },
    /// activation(branch(x) + shortcut(x)). The branch ends with a convolution without an activation.
    Residual {
        name: String,
        branch: Vec<Layer>,
        shortcut: Option<Convolution>,
        activation: Activation,
    },
    /// x · layers(x), where the layers give one number for each channel: squeeze and excitation.
    Gate {
        name: String,
        layers: Vec<Layer>,
    },
}

/// A convolution that is padded by half its kernel, then a BatchNorm layer or else a bias, then an activation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Convolution {
    pub name: LayerName,
    pub shape: ConvShape,
    pub norm: Option<LayerName>,
    pub activation: Activation,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LayerName {
    /// In timm, and in m2t's checkpoints.
    pub own: String,
    pub torchvision: String,
    /// Whether torchvision has a linear layer in the place of this 1×1 convolution.
    pub is_linear_there: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConvShape {
    pub from: i64,
    pub to: i64,
    /// Side of the kernel.
    pub kernel: i64,
    pub stride: i64,
    /// Equal to `from` in a depthwise convolution.
    pub groups: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activation {
    None,
    Relu,
    /// x · hard sigmoid(x).
    HardSwish,
    /// x/6 + ½, between 0 and 1.
    HardSigmoid,
}

impl ConvShape {
    pub(super) fn new(from: i64, to: i64, kernel: i64, stride: i64) -> Self {
        Self {
            from,
            to,
            kernel,
            stride,
            groups: 1,
        }
    }

    /// Returns the shape of the weight.
    pub fn sides(self) -> [i64; 4] {
        [self.to, self.from / self.groups, self.kernel, self.kernel]
    }

    pub fn n_weights(self) -> u64 {
        self.sides().iter().product::<i64>().unsigned_abs()
    }
}

impl LayerName {
    pub(super) fn new(own: String, torchvision: String) -> Self {
        Self {
            own,
            torchvision,
            is_linear_there: false,
        }
    }
}

/// Returns the convolutions in the order of their parameters.
pub(crate) fn convolutions(layers: &[Layer]) -> Vec<Convolution> {
    let mut all = Vec::new();
    for layer in layers {
        match layer {
            Layer::Convolution(convolution) => all.push(convolution.clone()),
            Layer::Residual { branch, shortcut, .. } => {
                all.extend(convolutions(branch));
                all.extend(shortcut.clone());
            }
            Layer::Gate { layers, .. } => all.extend(convolutions(layers)),
            Layer::MaxPool | Layer::AveragePool { .. } => {}
        }
    }
    all
}

pub(crate) fn layout(layers: &[Layer]) -> ParameterLayout {
    let mut layout = ParameterLayout::default();
    for Convolution {
        name, shape, norm, ..
    } in convolutions(layers)
    {
        layout.parameter(
            format!("{}.weight", name.own),
            &shape.sides(),
            ParameterRole::Convolution,
        );
        if let Some(norm) = norm {
            layout.affine_norm(&norm.own, shape.to);
        } else {
            layout.parameter(
                format!("{}.bias", name.own),
                &[shape.to],
                ParameterRole::ConvolutionBias,
            );
        }
    }
    layout
}

/// Returns `None` for keys that no recipe admits, such as a size of 0.
pub(crate) fn graph(layers: &[Layer], size: Size) -> Option<Graph> {
    let mut graph = Builder::new(size);
    let mut x = IMAGES;
    let mut last_block = IMAGES;
    for layer in layers {
        if matches!(layer, Layer::AveragePool { .. }) {
            graph.end_stage(x, MapLayout::ChannelsFirst);
        } else if convolutions(std::slice::from_ref(layer))
            .iter()
            .any(|own| own.shape.stride > 1)
        {
            graph.end_stage(last_block, MapLayout::ChannelsFirst);
        }

        x = add_layer(&mut graph, x, layer);
        // A block without a shortcut is several layers, of which the last has no activation.
        if matches!(
            layer,
            Layer::Residual { .. }
                | Layer::Convolution(Convolution {
                    activation: Activation::None,
                    ..
                })
        ) {
            last_block = x;
        }
    }

    graph.reshape(x, &[-1, convolutions(layers).last()?.shape.to]);
    graph.finish().ok()
}

fn add_layers(graph: &mut Builder, input: usize, layers: &[Layer]) -> usize {
    layers.iter().fold(input, |x, layer| add_layer(graph, x, layer))
}

fn add_layer(graph: &mut Builder, x: usize, layer: &Layer) -> usize {
    match layer {
        Layer::Convolution(convolution) => add_convolution(graph, x, convolution),
        Layer::MaxPool => graph.named("maxpool", Op::MaxPool(MAX_POOL), &[x]),
        Layer::AveragePool { name } => graph.named(name, Op::GlobalPool, &[x]),
        Layer::Gate { name, layers } => {
            let scale = add_layers(graph, x, layers);
            graph.named(name, Op::Binary(Binary::Mul), &[x, scale])
        }
        Layer::Residual {
            name,
            branch,
            shortcut,
            activation,
        } => {
            // The last norm adds the shortcut, which therefore comes before it.
            let (first, last) = branch.split_at(branch.len() - 1);
            let y = add_layers(graph, x, first);
            let mut x = graph.node(Op::Fork, &[x]);
            if let Some(shortcut) = shortcut {
                x = add_convolution(graph, x, shortcut);
            }

            let y = add_layers(graph, y, last);
            let sum = graph.named(name, Op::Binary(Binary::Add), &[y, x]);
            activate(graph, name, sum, *activation)
        }
    }
}

fn add_convolution(graph: &mut Builder, x: usize, layer: &Convolution) -> usize {
    let shape = layer.shape;
    let op = convolution(shape.stride, shape.kernel / 2, shape.groups);
    let Some(norm) = &layer.norm else {
        let y = graph.layer(&layer.name.own, op, x, &shape.sides());
        return activate(graph, &layer.name.own, y, layer.activation);
    };

    let y = graph.layer_without_bias(&layer.name.own, op, x, &shape.sides());
    let op = Op::BatchNorm {
        name: norm.own.clone(),
        epsilon: EPSILON,
    };
    let y = graph.layer(&norm.own, op, y, &[shape.to]);
    activate(graph, &norm.own, y, layer.activation)
}

fn activate(graph: &mut Builder, layer: &str, x: usize, activation: Activation) -> usize {
    let (name, function) = match activation {
        Activation::None => return x,
        Activation::Relu => ("relu", Unary::Relu),
        Activation::HardSwish => ("hardswish", Unary::Hardswish),
        Activation::HardSigmoid => ("hardsigmoid", Unary::Hardsigmoid),
    };
    graph.named(&format!("{layer}.{name}"), Op::Unary(function), &[x])
}
