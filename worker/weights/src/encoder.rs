//! Every encoder as a graph, for the trainer's interpreter and for ONNX. ResNet and MobileNetV3 are lowered here from their layers.

use std::sync::Arc;

use m2t_common::network::{Activation, Convolution, EPSILON, Layer, Model};
use m2t_common::recipe::USUAL_PIXELS;

use crate::backbone::builder::{Builder, IMAGES, convolution};
use crate::backbone::graph::{Binary, Graph, Op, Pool, Unary};
use crate::backbone::{Backbone, PREFIX};
use crate::layout::{ParameterLayout, ParameterRole};
use crate::snapshot::NamedBytes;

const MAX_POOL: Pool = Pool {
    kernel_size: [3; 2],
    stride: [2; 2],
    padding: [1; 2],
    ceil_mode: false,
    count_include_pad: false,
};

#[derive(Clone, Debug)]
pub enum EncoderGraphs {
    /// One graph serves every height and width.
    Layers(Model),
    Backbone(Arc<Backbone>),
}

impl EncoderGraphs {
    /// This process must have read the model's backbone, if it has one.
    pub fn of(model: &Model) -> Self {
        if model.arch.has_layers() {
            return Self::Layers(model.clone());
        }
        Self::Backbone(Backbone::of(model).expect("a backbone is read before its network is built"))
    }

    /// The size must be admitted.
    pub fn graph(&self, pixels: u32) -> Graph {
        match self {
            Self::Backbone(backbone) => backbone
                .graph(pixels)
                .expect("recipes and options admit only the sizes of the backbone"),
            Self::Layers(model) => {
                let mut graph = Builder::new(USUAL_PIXELS);
                let pooled = add_layers(&mut graph, IMAGES, &model.layers());
                graph.reshape(pooled, &[-1, model.feature_width()]);
                graph
                    .finish()
                    .expect("the layers of a built-in network fit together")
            }
        }
    }

    pub fn layout(&self) -> ParameterLayout {
        let model = match self {
            Self::Backbone(backbone) => return backbone.layout.clone(),
            Self::Layers(model) => model,
        };

        let mut layout = ParameterLayout::default();
        for Convolution {
            name, shape, norm, ..
        } in model.convolutions()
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

    /// Returns what precedes a name of the graph in the layout.
    pub fn prefix(&self) -> &'static str {
        self.backbone().map_or("", |_| PREFIX)
    }

    /// Returns a tensor of `graph` that is not trained, in float64.
    pub fn fixed_tensor(&self, graph: &Graph, name: &str) -> Option<NamedBytes> {
        graph
            .constants
            .get(name)
            .cloned()
            .or_else(|| self.backbone()?.fixed_tensor(name))
    }

    pub fn backbone(&self) -> Option<&Backbone> {
        match self {
            Self::Layers(_) => None,
            Self::Backbone(backbone) => Some(backbone),
        }
    }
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
