//! A vision transformer as nodes of ONNX, for images of one size. Shapes: N images, T tokens, D channels.

use std::f64::consts::FRAC_1_SQRT_2;

use super::messages::{Attribute, INT64};
use super::{Nodes, OUTPUT};
use crate::import::vit::{Activation, Block, Branch, Layer, Vit};
use crate::snapshot::NamedBytes;

/// What follows from the size of the images, in float32.
pub struct VitConstants {
    /// The tokens before the patches: the class token and the registers.
    pub n_leading: i64,
    /// Those tokens, and the position embeddings of all, [1, T, D].
    pub embeddings: NamedBytes,
    /// Cosines and sines of the angles by which queries and keys turn, each [T, D / heads].
    pub rotation: Option<[NamedBytes; 2]>,
}

struct Builder<'a> {
    nodes: &'a mut Nodes,
    epsilon: f64,
    activation: Activation,
    n_heads: i64,
    /// D / heads.
    head_width: i64,
    rotation: Option<[String; 2]>,
}

/// Adds the nodes from normalised `images` to the graph's features.
pub(super) fn add(nodes: &mut Nodes, images: &str, vit: Vit<NamedBytes>, constants: VitConstants) {
    let mut builder = Builder {
        epsilon: vit.epsilon,
        activation: vit.activation,
        n_heads: vit.n_heads.into(),
        head_width: vit.class_token.shape[2] as i64 / i64::from(vit.n_heads),
        rotation: constants
            .rotation
            .map(|[cos, sin]| [nodes.weights("cos", cos), nodes.weights("sin", sin)]),
        nodes,
    };

    let patches = builder.patches(images, vit.patches);
    let padding = builder.integers(&[0, constants.n_leading, 0, 0, 0, 0]);
    let tokens = builder.nodes.plain("Pad", &[&patches, &padding]);
    let mut tokens = builder.combine("Add", &tokens, constants.embeddings);
    for block in vit.blocks {
        tokens = builder.block(&tokens, block);
    }

    let normalised = builder.normalise(&tokens, vit.norm);
    let first = builder
        .nodes
        .constant("class_token", INT64, Vec::new(), 0i64.to_le_bytes().into());
    builder.nodes.add(
        "Gather",
        OUTPUT,
        &[&normalised, &first],
        vec![Attribute::integer("axis", 1)],
    );
}

impl Builder<'_> {
    /// Returns [N, patches, D].
    fn patches(&mut self, images: &str, layer: Layer<NamedBytes>) -> String {
        let strides = vec![Attribute::integers(
            "strides",
            vec![layer.weight.shape[2] as i64; 2],
        )];
        let grid = self.with_weights("Conv", images, layer, strides);
        let rows = self.reshape(&grid, &[0, 0, -1]);
        self.nodes.transpose(&rows, &[0, 2, 1])
    }

    fn block(&mut self, tokens: &str, block: Block<NamedBytes>) -> String {
        let Branch { norm, output, scale } = block.attention;
        let normalised = self.normalise(tokens, norm);
        let attended = self.attend(&normalised, block.projections);
        let tokens = self.end_branch(&attended, output, scale, tokens);

        let Branch { norm, output, scale } = block.mlp;
        let normalised = self.normalise(&tokens, norm);
        let width = output.weight.shape[1] as i64;
        let hidden = self.linear(&normalised, block.hidden);
        let activated = if block.is_gated {
            let [gate, values] = self.halves(&hidden, width);
            let gate = self.activate(&gate);
            self.nodes.plain("Mul", &[&gate, &values])
        } else {
            self.activate(&hidden)
        };
        self.end_branch(&activated, output, scale, &tokens)
    }

    fn attend(&mut self, x: &str, projections: [Layer<NamedBytes>; 3]) -> String {
        // [N, heads, T, D / heads].
        let [query, key, value] = projections.map(|layer| {
            let projected = self.linear(x, layer);
            let heads = self.reshape(&projected, &[0, 0, self.n_heads, self.head_width]);
            self.nodes.transpose(&heads, &[0, 2, 1, 3])
        });
        let [query, key] = [query, key].map(|x| self.rotate(x));

        let key = self.nodes.transpose(&key, &[0, 1, 3, 2]);
        let scores = self.nodes.plain("MatMul", &[&query, &key]);
        let scores = self.with_number("Mul", &scores, (self.head_width as f64).sqrt().recip());
        let shares = self.nodes.plain("Softmax", &[&scores]);

        let attended = self.nodes.plain("MatMul", &[&shares, &value]);
        let attended = self.nodes.transpose(&attended, &[0, 2, 1, 3]);
        self.reshape(&attended, &[0, 0, -1])
    }

    fn rotate(&mut self, x: String) -> String {
        let Some([cos, sin]) = self.rotation.clone() else {
            return x;
        };
        let [first, second] = self.halves(&x, self.head_width / 2);
        let negated = self.nodes.plain("Neg", &[&second]);
        let turned = self.nodes.apply(
            "Concat",
            &[&negated, &first],
            vec![Attribute::integer("axis", -1)],
        );

        let along = self.nodes.plain("Mul", &[&x, &cos]);
        let across = self.nodes.plain("Mul", &[&turned, &sin]);
        self.nodes.plain("Add", &[&along, &across])
    }

    /// Both activations multiply `x` by a function of it.
    fn activate(&mut self, x: &str) -> String {
        let factor = match self.activation {
            Activation::Silu => self.nodes.plain("Sigmoid", &[x]),
            Activation::Gelu => {
                let scaled = self.with_number("Mul", x, FRAC_1_SQRT_2);
                let erf = self.nodes.plain("Erf", &[&scaled]);
                let shifted = self.with_number("Add", &erf, 1.0);
                self.with_number("Mul", &shifted, 0.5)
            }
        };
        self.nodes.plain("Mul", &[x, &factor])
    }

    fn end_branch(
        &mut self,
        x: &str,
        output: Layer<NamedBytes>,
        scale: Option<NamedBytes>,
        shortcut: &str,
    ) -> String {
        let mut y = self.linear(x, output);
        if let Some(scale) = scale {
            y = self.combine("Mul", &y, scale);
        }
        self.nodes.plain("Add", &[&y, shortcut])
    }

    fn linear(&mut self, x: &str, layer: Layer<NamedBytes>) -> String {
        let weight = self.weights(layer.weight);
        let transposed = self.nodes.transpose(&weight, &[1, 0]);
        let y = self.nodes.plain("MatMul", &[x, &transposed]);
        match layer.bias {
            Some(bias) => self.combine("Add", &y, bias),
            None => y,
        }
    }

    fn normalise(&mut self, x: &str, norm: Layer<NamedBytes>) -> String {
        let epsilon = vec![Attribute::float("epsilon", self.epsilon as f32)];
        self.with_weights("LayerNormalization", x, norm, epsilon)
    }

    /// Splits the last side of `x`, which has twice this `width`.
    fn halves(&mut self, x: &str, width: i64) -> [String; 2] {
        [0, width].map(|start| {
            let [starts, ends, axes] = [start, start + width, -1].map(|value| self.integers(&[value]));
            self.nodes.plain("Slice", &[x, &starts, &ends, &axes])
        })
    }

    /// A side of 0 stays as it is.
    fn reshape(&mut self, x: &str, shape: &[i64]) -> String {
        let shape = self.integers(shape);
        self.nodes.plain("Reshape", &[x, &shape])
    }

    fn with_weights(
        &mut self,
        operator: &str,
        x: &str,
        layer: Layer<NamedBytes>,
        attributes: Vec<Attribute>,
    ) -> String {
        let weight = self.weights(layer.weight);
        let bias = layer.bias.map(|bias| self.weights(bias));

        let mut inputs = vec![x, &weight];
        inputs.extend(bias.as_deref());
        self.nodes.apply(operator, &inputs, attributes)
    }

    fn with_number(&mut self, operator: &str, x: &str, number: f64) -> String {
        let number = self.nodes.floats(&self.next_name(), Vec::new(), &[number]);
        self.nodes.plain(operator, &[x, &number])
    }

    fn combine(&mut self, operator: &str, x: &str, tensor: NamedBytes) -> String {
        let tensor = self.weights(tensor);
        self.nodes.plain(operator, &[x, &tensor])
    }

    fn weights(&mut self, tensor: NamedBytes) -> String {
        self.nodes.weights(&self.next_name(), tensor)
    }

    fn integers(&mut self, values: &[i64]) -> String {
        self.nodes.integers(&self.next_name(), values)
    }

    fn next_name(&self) -> String {
        format!("constant.{}", self.nodes.constants.len())
    }
}
