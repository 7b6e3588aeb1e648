//! Translates a graph to nodes of ONNX, one operator at a time. Runtimes fold what depends only on weights.

use std::f64::consts::{FRAC_1_SQRT_2, FRAC_2_PI};

use m2t_common::network::graph::{Binary, Conv2d, Graph, Node, Op, Pool, Size, Unary, signed};
use m2t_common::network::layout::STATISTICS;
use m2t_common::network::tensors;

use super::messages::{Attribute, FLOAT};
use super::{Nodes, Subject};
use crate::snapshot::NamedBytes;

struct Writer<'a> {
    nodes: &'a mut Nodes,
    subject: Subject<'a>,
    graph: &'a Graph,
    images: &'a str,
}

/// Returns the features of the normalised `images`, which `Flatten` makes [N, d]. `nodes` has the trained tensors.
pub(super) fn add_encoder(nodes: &mut Nodes, subject: Subject<'_>, images: &str) -> String {
    let mut graph = if subject.has_patches() {
        subject
            .network()
            .graph_with_map(Size::square(subject.view.pixels))
    } else {
        subject.network().graph(subject.view.pixels)
    };
    let is_list_of_layers = subject.network().is_list_of_layers();
    if is_list_of_layers {
        graph.nodes.pop();
    }

    let mut writer = Writer {
        nodes,
        subject,
        graph: &graph,
        images,
    };
    let mut results: Vec<String> = Vec::new();
    for node in &graph.nodes {
        let inputs = Vec::from_iter(node.inputs.iter().map(|&input| results[input].as_str()));
        let result = writer.add(node, &inputs);

        // Only there is each layer one node, with a name of its own.
        results.push(if is_list_of_layers && !node.layer.is_empty() {
            writer.nodes.rename_last(&node.layer)
        } else {
            result
        });
    }

    let features = results.pop().expect("a graph has nodes");
    if !subject.has_patches() {
        return features;
    }
    let mean = writer.reduce("ReduceMean", &results[graph.map[0].node], &[1, 2]);
    let mean = writer.nodes.plain("Flatten", &[&mean]);
    writer
        .nodes
        .apply("Concat", &[&features, &mean], vec![Attribute::integer("axis", 1)])
}

impl Writer<'_> {
    fn add(&mut self, node: &Node, inputs: &[&str]) -> String {
        let x = inputs.first().copied().unwrap_or_default();
        let graph = self.graph;
        let shape_of = |input: usize| &*graph.nodes[node.inputs[input]].shape;

        match node.op {
            Op::Images => self.images.to_owned(),
            Op::Tensor { ref name, .. } => self.tensor(name, &node.shape),
            Op::Fork => x.to_owned(),
            Op::KeptPatches { .. } => unreachable!("an exported graph has all patches"),

            Op::Unary(function) => self.unary(function, x),
            Op::Binary(function) => self.binary(function, inputs),
            Op::Elu => self.nodes.plain("Elu", inputs),
            Op::LeakyRelu { slope } => self.with_float("LeakyRelu", inputs, "alpha", slope),
            Op::Clamp { min, max } => {
                self.nodes
                    .with_numbers("Clip", x, &[min.unwrap_or(f64::MIN), max.unwrap_or(f64::MAX)])
            }
            Op::Hardtanh { min, max } => self.nodes.with_numbers("Clip", x, &[min, max]),
            Op::Power { exponent } => self.nodes.with_numbers("Pow", x, &[exponent]),
            Op::Where => {
                let is_zero = self.nodes.with_numbers("Equal", x, &[0.0]);
                self.nodes.plain("Where", &[&is_zero, inputs[2], inputs[1]])
            }

            Op::Reshape { ref shape } => self.reshape(x, shape),
            Op::Expand { ref shape } => self.with_shape("Expand", x, shape),
            Op::Permute { ref order } => self.nodes.transpose(x, &signed(order)),
            Op::Slice {
                dim,
                start,
                end,
                step,
            } => {
                let [starts, ends, axes, steps] =
                    [start, end, dim.into(), step].map(|number| self.integers(&[number.into()]));
                self.nodes.plain("Slice", &[x, &starts, &ends, &axes, &steps])
            }
            Op::Take { dim, ref indices } => {
                let indices = self.integers(&signed(indices));
                self.along("Gather", &[x, &indices], dim)
            }
            Op::Cat { dim } => self.along("Concat", inputs, dim),
            Op::Pad { ref widths } => self.pad(x, widths),

            Op::Sum { ref dims } => self.reduce("ReduceSum", x, dims),
            Op::Mean { ref dims } => self.reduce("ReduceMean", x, dims),
            Op::Max { ref dims } => self.reduce("ReduceMax", x, dims),
            Op::Norm { ref dims } => self.reduce("ReduceL2", x, dims),
            Op::Softmax { dim } => self.along("Softmax", inputs, dim),

            Op::Conv2d(settings) => self.convolve(inputs, settings, shape_of(1)),
            Op::Linear => self.linear(inputs),
            Op::Matmul => self.nodes.plain("MatMul", inputs),
            Op::Attention { scale } => self.attend(inputs, scale, shape_of(1).len()),
            Op::MaxPool(pool) => self.pool(
                "MaxPool",
                x,
                Pool {
                    count_include_pad: false,
                    ..pool
                },
                [shape_of(0), &node.shape],
            ),
            Op::AvgPool(pool) => self.pool("AveragePool", x, pool, [shape_of(0), &node.shape]),
            Op::GlobalPool => self.nodes.plain("GlobalAveragePool", inputs),
            Op::Resize { sides, method } => {
                let matrix = self.constant(&method.matrix(shape_of(0)[2], sides[0]));
                let rows = self.nodes.plain("MatMul", &[&matrix, x]);
                self.linear(&[&rows, &matrix])
            }

            Op::BatchNorm { ref name, epsilon } => self.batch_norm(inputs, name, epsilon, node.shape[1]),
            Op::LayerNorm { epsilon } => {
                let axis = Attribute::integer("axis", -(shape_of(1).len() as i64));
                self.nodes.apply(
                    "LayerNormalization",
                    inputs,
                    vec![axis, Attribute::float("epsilon", epsilon as f32)],
                )
            }
            Op::GroupNorm { groups, epsilon } => self.group_norm(inputs, groups.into(), epsilon, &node.shape),
        }
    }

    fn tensor(&mut self, name: &str, shape: &[i64]) -> String {
        let network = self.subject.network();
        let stored = match network.fixed_tensor(self.graph, name) {
            Some(fixed) => self.constant(&fixed),
            None => format!("{}{name}", network.prefix()),
        };

        let repeats = Vec::from_iter(shape.iter().map(|side| side.signum()));
        if repeats.contains(&-1) {
            self.with_shape("Tile", &stored, &repeats)
        } else {
            stored
        }
    }

    fn unary(&mut self, function: Unary, x: &str) -> String {
        let operators: &[&str] = match function {
            Unary::Gelu | Unary::GeluTanh => return self.nodes.gelu(function, x),
            // The default slope is 0.2.
            Unary::Hardsigmoid => return self.with_float("HardSigmoid", &[x], "alpha", 1.0 / 6.0),
            Unary::Detach | Unary::Float32 => &[],
            Unary::Relu => &["Relu"],
            Unary::Hardswish => &["HardSwish"],
            Unary::Sigmoid | Unary::Silu => &["Sigmoid"],
            Unary::Mish => &["Softplus", "Tanh"],
            Unary::Softplus => &["Softplus"],
            Unary::Tanh => &["Tanh"],
            Unary::Exp => &["Exp"],
            Unary::Log => &["Log"],
            Unary::Sqrt => &["Sqrt"],
            Unary::Rsqrt => &["Sqrt", "Reciprocal"],
            Unary::Reciprocal => &["Reciprocal"],
            Unary::Abs => &["Abs"],
            Unary::Neg => &["Neg"],
            Unary::Sin => &["Sin"],
            Unary::Cos => &["Cos"],
            Unary::Erf => &["Erf"],
        };

        let mut y = x.to_owned();
        for operator in operators {
            y = self.nodes.plain(operator, &[&y]);
        }
        if matches!(function, Unary::Silu | Unary::Mish) {
            self.nodes.plain("Mul", &[x, &y])
        } else {
            y
        }
    }

    fn binary(&mut self, function: Binary, inputs: &[&str]) -> String {
        let operator = match function {
            Binary::Add => "Add",
            Binary::Sub => "Sub",
            Binary::Mul => "Mul",
            Binary::Div => "Div",
            Binary::Pow => "Pow",
            Binary::Maximum => "Max",
            Binary::Minimum => "Min",
            Binary::Greater => {
                let is_greater = self.nodes.plain("Greater", inputs);
                return self.nodes.apply(
                    "Cast",
                    &[&is_greater],
                    vec![Attribute::integer("to", FLOAT.into())],
                );
            }
        };
        self.nodes.plain(operator, inputs)
    }

    /// The axes are an input in operator set 18, which the preprocessing needs, and for a sum already before.
    fn reduce(&mut self, operator: &str, x: &str, dims: &[u8]) -> String {
        if self.subject.export.preprocess || operator == "ReduceSum" {
            let axes = self.integers(&signed(dims));
            return self.nodes.plain(operator, &[x, &axes]);
        }
        self.nodes
            .apply(operator, &[x], vec![Attribute::integers("axes", signed(dims))])
    }

    fn convolve(&mut self, inputs: &[&str], settings: Conv2d, weight: &[i64]) -> String {
        let mut attributes = window(
            weight[2..].to_vec(),
            settings.stride,
            signed(&settings.padding).repeat(2),
        );
        if settings.groups > 1 {
            attributes.push(Attribute::integer("group", settings.groups.into()));
        }
        if settings.dilation != [1, 1] {
            attributes.push(Attribute::integers("dilations", signed(&settings.dilation)));
        }
        self.nodes.apply("Conv", inputs, attributes)
    }

    fn linear(&mut self, inputs: &[&str]) -> String {
        let transposed = self.nodes.transpose(inputs[1], &[1, 0]);
        let y = self.nodes.plain("MatMul", &[inputs[0], &transposed]);
        match inputs.get(2) {
            Some(bias) => self.nodes.plain("Add", &[&y, bias]),
            None => y,
        }
    }

    fn attend(&mut self, inputs: &[&str], scale: f64, n_dims: usize) -> String {
        let mut order = Vec::from_iter(0..n_dims as i64);
        order.swap(n_dims - 2, n_dims - 1);
        let keys = self.nodes.transpose(inputs[1], &order);

        let mut scores = self.nodes.plain("MatMul", &[inputs[0], &keys]);
        scores = self.nodes.with_numbers("Mul", &scores, &[scale]);
        if let Some(mask) = inputs.get(3) {
            scores = self.nodes.plain("Add", &[&scores, mask]);
        }

        let shares = self.nodes.plain("Softmax", &[&scores]);
        self.nodes.plain("MatMul", &[&shares, inputs[2]])
    }

    /// Runtimes differ on `ceil_mode`, so padding that no average counts takes its place.
    fn pool(&mut self, operator: &str, x: &str, pool: Pool, [from, to]: [&[i64]; 2]) -> String {
        let mut pads = signed(&pool.padding).repeat(2);
        let mut x = x.to_owned();
        if pool.count_include_pad && pool.padding != [0, 0] {
            x = self.pad(&x, &[[0; 2], [0; 2], [pool.padding[0]; 2], [pool.padding[1]; 2]]);
            pads.fill(0);
        }

        for axis in 0..2 {
            let [kernel, stride, padding] =
                [pool.kernel_size, pool.stride, pool.padding].map(|pair| i64::from(pair[axis]));
            pads[2 + axis] += ((to[2 + axis] - 1) * stride + kernel - from[2 + axis] - 2 * padding).max(0);
        }
        self.nodes.apply(
            operator,
            &[&x],
            window(signed(&pool.kernel_size), pool.stride, pads),
        )
    }

    fn batch_norm(&mut self, inputs: &[&str], name: &str, epsilon: f64, channels: i64) -> String {
        let [weight, bias] = match inputs {
            &[_, weight, bias] => [weight, bias].map(str::to_owned),
            _ => self.neutral_affine(channels),
        };
        let [mean, var] = STATISTICS.map(|what| format!("{}{name}.{what}", self.subject.network().prefix()));
        self.with_float(
            "BatchNormalization",
            &[inputs[0], &weight, &bias, &mean, &var],
            "epsilon",
            epsilon,
        )
    }

    fn group_norm(&mut self, inputs: &[&str], groups: i64, epsilon: f64, shape: &[i64]) -> String {
        let n_positions: i64 = shape[2..].iter().product();
        let [ones, zeros] = self.neutral_affine(groups);
        let mut x = self.reshape(inputs[0], &[shape[0], groups, shape[1] / groups * n_positions]);
        x = self.with_float("InstanceNormalization", &[&x, &ones, &zeros], "epsilon", epsilon);

        x = self.reshape(&x, &[shape[0], shape[1], n_positions]);
        for (operator, operand) in [("Mul", inputs[1]), ("Add", inputs[2])] {
            let column = self.reshape(operand, &[shape[1], 1]);
            x = self.nodes.plain(operator, &[&x, &column]);
        }
        self.reshape(&x, shape)
    }

    fn neutral_affine(&mut self, channels: i64) -> [String; 2] {
        [1.0, 0.0].map(|value| {
            self.nodes.floats(
                &self.nodes.next_name(),
                vec![channels],
                &vec![value; channels as usize],
            )
        })
    }

    fn pad(&mut self, x: &str, widths: &[[u16; 2]]) -> String {
        let at_end = |end: usize| widths.iter().map(move |pair| i64::from(pair[end]));
        let pads = self.integers(&Vec::from_iter(at_end(0).chain(at_end(1))));
        self.nodes.plain("Pad", &[x, &pads])
    }

    fn reshape(&mut self, x: &str, shape: &[i64]) -> String {
        let shape = self.integers(&Vec::from_iter(shape.iter().map(|&side| side.max(-1))));
        self.nodes.plain("Reshape", &[x, &shape])
    }

    /// The second input is `shape` for the size of the batch.
    fn with_shape(&mut self, operator: &str, x: &str, shape: &[i64]) -> String {
        let [fixed, per_image] =
            [1, -1].map(|sign| self.integers(&Vec::from_iter(shape.iter().map(|side| (sign * side).max(0)))));
        let n_images = self
            .nodes
            .apply("Shape", &[self.images], vec![Attribute::integer("end", 1)]);
        let growing = self.nodes.plain("Mul", &[&per_image, &n_images]);
        let sides = self.nodes.plain("Add", &[&fixed, &growing]);
        self.nodes.plain(operator, &[x, &sides])
    }

    fn along(&mut self, operator: &str, inputs: &[&str], dim: u8) -> String {
        self.nodes
            .apply(operator, inputs, vec![Attribute::integer("axis", dim.into())])
    }

    fn with_float(&mut self, operator: &str, inputs: &[&str], attribute: &str, value: f64) -> String {
        self.nodes
            .apply(operator, inputs, vec![Attribute::float(attribute, value as f32)])
    }

    fn constant(&mut self, tensor: &NamedBytes) -> String {
        let narrow = tensors::converted(tensor, safetensors::Dtype::F32).expect("a constant holds floats");
        self.nodes.weights(&self.nodes.next_name(), narrow)
    }

    fn integers(&mut self, values: &[i64]) -> String {
        self.nodes.integers(&self.nodes.next_name(), values)
    }
}

impl Nodes {
    pub(super) fn gelu(&mut self, function: Unary, x: &str) -> String {
        let sign = if function == Unary::Gelu {
            let scaled = self.with_numbers("Mul", x, &[FRAC_1_SQRT_2]);
            self.plain("Erf", &[&scaled])
        } else {
            let mut y = self.with_numbers("Pow", x, &[3.0]);
            y = self.with_numbers("Mul", &y, &[0.044_715]);
            y = self.plain("Add", &[x, &y]);
            y = self.with_numbers("Mul", &y, &[FRAC_2_PI.sqrt()]);
            self.plain("Tanh", &[&y])
        };

        let shifted = self.with_numbers("Add", &sign, &[1.0]);
        let factor = self.with_numbers("Mul", &shifted, &[0.5]);
        self.plain("Mul", &[x, &factor])
    }

    fn with_numbers(&mut self, operator: &str, x: &str, numbers: &[f64]) -> String {
        let mut inputs = vec![x.to_owned()];
        for &number in numbers {
            inputs.push(self.floats(&self.next_name(), Vec::new(), &[number]));
        }
        self.plain(operator, &Vec::from_iter(inputs.iter().map(String::as_str)))
    }

    fn next_name(&self) -> String {
        format!("constant.{}", self.constants.len())
    }
}

fn window(kernel: Vec<i64>, stride: [u16; 2], pads: Vec<i64>) -> Vec<Attribute> {
    vec![
        Attribute::integers("kernel_shape", kernel),
        Attribute::integers("strides", signed(&stride)),
        Attribute::integers("pads", pads),
    ]
}
