//! The graph of a network at one image size. [`Op`] is the closed list of all that a file can make m2t compute.
//!
//! Operators mean what PyTorch's functions of the same name do. In a shape, −k stands for k times the batch size.

pub mod builder;
pub mod cost;
pub mod feature_map;
pub(crate) mod parameters;
pub mod resizing;
pub(crate) mod shapes;

use std::collections::BTreeMap;

use serde::Deserialize;

use crate::tensors::NamedBytes;
use feature_map::MapPart;
use resizing::Resizing;

pub type Shape = Vec<i64>;
/// By the names of tensors.
pub type Shapes = BTreeMap<String, Shape>;

/// Of the images that a graph takes, in pixels.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Size {
    pub height: u32,
    pub width: u32,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Graph {
    /// The height of the images.
    pub pixels: u32,
    /// Their width. A module's graphs have none, because they take squares.
    #[serde(skip)]
    pub width: Option<u32>,
    /// Each node comes after its inputs. The last one gives the features, [B, d].
    pub nodes: Vec<Node>,
    /// The parts of the feature map, the finest first. Empty if the graph has none.
    #[serde(default)]
    pub map: Vec<MapPart>,
    /// What a builder has computed for this size, in float64.
    #[serde(skip)]
    pub constants: BTreeMap<String, NamedBytes>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Node {
    pub op: Op,
    pub inputs: Vec<usize>,
    /// The module's layer, for messages.
    pub layer: String,
    /// The reader infers it.
    #[serde(skip)]
    pub shape: Shape,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "snake_case")]
pub enum Op {
    Images,
    /// An entry of the state dict, or a constant. Along the dimension `per_image`, it is repeated for each image.
    Tensor {
        name: String,
        per_image: Option<u8>,
    },

    Unary(Unary),
    Binary(Binary),
    Elu,
    LeakyRelu {
        slope: f64,
    },
    Clamp {
        min: Option<f64>,
        max: Option<f64>,
    },
    Hardtanh {
        min: f64,
        max: f64,
    },
    Power {
        exponent: f64,
    },
    /// Takes the second input where the first is not 0, and else the third.
    Where,

    Reshape {
        shape: Shape,
    },
    Expand {
        shape: Shape,
    },
    Permute {
        order: Vec<u8>,
    },
    Slice {
        dim: u8,
        start: u32,
        end: u32,
        step: u32,
    },
    Take {
        dim: u8,
        indices: Vec<u32>,
    },
    Cat {
        dim: u8,
    },
    /// Adds zeros before and after each dimension.
    Pad {
        widths: Vec<[u16; 2]>,
    },

    /// Reduced dimensions stay, with a length of 1.
    Sum {
        dims: Vec<u8>,
    },
    Mean {
        dims: Vec<u8>,
    },
    Max {
        dims: Vec<u8>,
    },
    /// The L2 norm.
    Norm {
        dims: Vec<u8>,
    },
    Softmax {
        dim: u8,
    },

    /// Takes x, a weight, and optionally a bias. So does a linear layer.
    Conv2d(Conv2d),
    Linear,
    Matmul,
    /// Takes queries, keys, values, and optionally a mask that is added to the scores.
    Attention {
        scale: f64,
    },
    MaxPool(Pool),
    AvgPool(Pool),

    /// Takes x, and optionally weight and bias. Its statistics are `running_mean` and `running_var` below `name`.
    BatchNorm {
        name: String,
        epsilon: f64,
    },
    /// Takes x, weight and bias. So does a group norm.
    LayerNorm {
        epsilon: f64,
    },
    GroupNorm {
        groups: u32,
        epsilon: f64,
    },

    /// Resizes a square grid, [1, C, H, W]. Training and exports keep it square. Only m2t's own graphs have this operator and the next three.
    #[serde(skip)]
    Resize {
        sides: [i64; 2],
        method: Resizing,
    },
    /// The mean over height and width.
    #[serde(skip)]
    GlobalPool,
    /// A second use of a norm's output. That norm then adds both gradients in its own backward pass.
    #[serde(skip)]
    Fork,
    /// Takes from [B, patches, C] or [1, patches, C] the patches that each image keeps in this pass, and gives [B, n, C].
    #[serde(skip)]
    KeptPatches {
        n: i64,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Unary {
    Relu,
    Silu,
    Gelu,
    GeluTanh,
    Hardswish,
    Hardsigmoid,
    Mish,
    Softplus,
    Sigmoid,
    Tanh,
    Exp,
    Log,
    Sqrt,
    Rsqrt,
    Reciprocal,
    Abs,
    Neg,
    Sin,
    Cos,
    Erf,
    Detach,
    /// Leaves a 16-bit type.
    Float32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Binary {
    Add,
    Sub,
    Mul,
    Div,
    Pow,
    Maximum,
    Minimum,
    /// Gives 1 or 0.
    Greater,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Conv2d {
    pub stride: [u16; 2],
    pub padding: [u16; 2],
    pub dilation: [u16; 2],
    pub groups: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Pool {
    pub kernel_size: [u16; 2],
    pub stride: [u16; 2],
    pub padding: [u16; 2],
    pub ceil_mode: bool,
    #[serde(default)]
    pub count_include_pad: bool,
}

impl Size {
    pub fn square(pixels: u32) -> Self {
        Self {
            height: pixels,
            width: pixels,
        }
    }

    /// Returns height and width, as in a shape.
    pub fn sides(self) -> [i64; 2] {
        [self.height.into(), self.width.into()]
    }
}

impl Graph {
    pub fn size(&self) -> Size {
        Size {
            height: self.pixels,
            width: self.width.unwrap_or(self.pixels),
        }
    }

    /// Finds the residual connections: sums of two hidden values, of which one has passed more layers. Returns each sum's node, and
    /// which of its operands is the branch.
    pub fn residual_branches(&self) -> Vec<(usize, usize)> {
        let mut depths: Vec<usize> = Vec::new();
        let mut branches = Vec::new();
        for (number, node) in self.nodes.iter().enumerate() {
            let of_inputs = Vec::from_iter(node.inputs.iter().map(|&input| depths[input]));
            if let (Op::Binary(Binary::Add), &[one, other]) = (&node.op, &of_inputs[..])
                && one != other
                && one.min(other) > 0
            {
                branches.push((number, usize::from(other > one)));
            }

            let is_layer = matches!(node.op, Op::Linear | Op::Conv2d(_));
            depths.push(of_inputs.into_iter().max().unwrap_or(0) + usize::from(is_layer));
        }
        branches
    }

    /// Returns for each node the nodes that take it as an input, once per use.
    pub fn users(&self) -> Vec<Vec<usize>> {
        let mut users = vec![Vec::new(); self.nodes.len()];
        for (number, node) in self.nodes.iter().enumerate() {
            for &input in &node.inputs {
                users[input].push(number);
            }
        }
        users
    }
}

impl Node {
    pub fn tensor_name(&self) -> Option<&str> {
        match &self.op {
            Op::Tensor { name, .. } => Some(name),
            _ => None,
        }
    }

    /// Returns the inputs to which the backward pass continues.
    fn differentiable_inputs(&self) -> &[usize] {
        match self.op {
            Op::Unary(Unary::Detach) | Op::Binary(Binary::Greater) => &[],
            Op::Where => &self.inputs[1..],
            _ => &self.inputs,
        }
    }
}

/// Converts an operator's settings to the type of a side.
pub fn signed<T: Copy + Into<i64>>(numbers: &[T]) -> Vec<i64> {
    numbers.iter().map(|&number| number.into()).collect()
}
