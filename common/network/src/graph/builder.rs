//! Builds the graph of one of m2t's own networks. A method adds nodes, and returns the number of the last one.

use std::collections::BTreeMap;

use super::feature_map::{MapLayout, MapPart};
use super::{Binary, Conv2d, Graph, Node, Op, Shape, Size, shapes};
use crate::tensors;

/// The number of the first node.
pub(crate) const IMAGES: usize = 0;
/// Only keeps the sums of sizes from overflowing: the user chooses the image size.
const MOST_ELEMENTS: u64 = 1 << 56;

/// How a tensor is initialised, as in timm.
#[derive(Clone, Copy, Debug)]
pub enum Initial {
    /// Normal, with a standard deviation of 0.02.
    Random,
    Constant(f64),
}

pub struct Builder {
    graph: Graph,
    /// The trained tensors, by name.
    pub(crate) tensors: BTreeMap<String, (Shape, Initial)>,
}

impl Builder {
    pub(crate) fn new(size: Size) -> Self {
        let mut builder = Self {
            graph: Graph {
                pixels: size.height,
                width: Some(size.width),
                ..Graph::default()
            },
            tensors: BTreeMap::new(),
        };
        builder.node(Op::Images, &[]);
        builder
    }

    /// Infers the shapes. The error is a clause.
    pub(crate) fn finish(mut self) -> Result<Graph, String> {
        let constants = std::mem::take(&mut self.graph.constants);
        shapes::infer(&mut self.graph, MOST_ELEMENTS, |name| match constants.get(name) {
            Some(constant) => Some(shapes::signed(&constant.shape)),
            None => Some(self.tensors.get(name)?.0.clone()),
        })?;
        Ok(Graph {
            constants,
            ..self.graph
        })
    }

    /// Notes the output of a stage. The last two are the feature map.
    pub(crate) fn end_stage(&mut self, node: usize, layout: MapLayout) {
        let earlier = self.graph.map.pop();
        self.graph.map = earlier.into_iter().chain([MapPart { node, layout }]).collect();
    }

    pub(crate) fn node(&mut self, op: Op, inputs: &[usize]) -> usize {
        self.named("", op, inputs)
    }

    pub(crate) fn named(&mut self, layer: &str, op: Op, inputs: &[usize]) -> usize {
        self.graph.nodes.push(Node {
            op,
            inputs: inputs.to_vec(),
            layer: layer.to_owned(),
            shape: Shape::new(),
        });
        self.graph.nodes.len() - 1
    }

    pub(crate) fn tensor(&mut self, name: &str, shape: &[i64], initial: Initial) -> usize {
        self.tensors.insert(name.to_owned(), (shape.to_vec(), initial));
        self.node(
            Op::Tensor {
                name: name.to_owned(),
                per_image: None,
            },
            &[],
        )
    }

    pub(crate) fn constant(&mut self, shape: Vec<usize>, values: &[f64]) -> usize {
        let name = format!("#{}", self.graph.nodes.len());
        self.graph
            .constants
            .insert(name.clone(), tensors::of_floats(shape, values));
        self.node(
            Op::Tensor {
                name,
                per_image: None,
            },
            &[],
        )
    }

    /// Adds a layer with a weight of this `shape`, and a bias.
    pub(crate) fn layer(&mut self, name: &str, op: Op, x: usize, shape: &[i64]) -> usize {
        let initial = if shape.len() == 1 {
            Initial::Constant(1.0)
        } else {
            Initial::Random
        };
        let weight = self.tensor(&format!("{name}.weight"), shape, initial);
        let bias = self.tensor(&format!("{name}.bias"), &shape[..1], Initial::Constant(0.0));
        self.named(name, op, &[x, weight, bias])
    }

    pub(crate) fn layer_without_bias(&mut self, name: &str, op: Op, x: usize, shape: &[i64]) -> usize {
        let weight = self.tensor(&format!("{name}.weight"), shape, Initial::Random);
        self.named(name, op, &[x, weight])
    }

    pub(crate) fn add(&mut self, x: usize, y: usize) -> usize {
        self.node(Op::Binary(Binary::Add), &[x, y])
    }

    pub(crate) fn multiply(&mut self, x: usize, y: usize) -> usize {
        self.node(Op::Binary(Binary::Mul), &[x, y])
    }

    pub(crate) fn reshape(&mut self, x: usize, shape: &[i64]) -> usize {
        self.node(
            Op::Reshape {
                shape: shape.to_vec(),
            },
            &[x],
        )
    }

    pub(crate) fn permute(&mut self, x: usize, order: &[u8]) -> usize {
        self.node(
            Op::Permute {
                order: order.to_vec(),
            },
            &[x],
        )
    }

    pub(crate) fn narrow(&mut self, x: usize, dim: u8, start: i64, length: i64) -> usize {
        self.node(
            Op::Slice {
                dim,
                start: start as u32,
                end: (start + length) as u32,
                step: 1,
            },
            &[x],
        )
    }
}

pub(crate) fn convolution(stride: i64, padding: i64, groups: i64) -> Op {
    Op::Conv2d(Conv2d {
        stride: [stride as u16; 2],
        padding: [padding as u16; 2],
        dilation: [1; 2],
        groups: groups as u32,
    })
}
