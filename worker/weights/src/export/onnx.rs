//! An encoder as a graph of ONNX: normalised `images` [N, 3, H, W] to `features` [N, d], for any N, H and W. A classifier
//! gives `logits` [N, classes] instead.
//!
//! BatchNorm is not folded into the convolutions. Runtimes do so when they load the file.

mod messages;

use m2t_common::network::{Activation, Convolution, EPSILON, Layer, Model};
use prost::Message;
use safetensors::Dtype;

use super::about::About;
use super::{Head, NamedTensor};
use messages::{Attribute, Entry, FLOAT, Graph, ModelFile, Node, OperatorSet, Side, Tensor, ValueInfo};

const INPUT: &str = "images";
const OUTPUT: &str = "features";
const LOGITS: &str = "logits";
/// Operators and file format of ONNX 1.12, which runtimes have read since 2022.
const OPERATOR_SET: i64 = 17;
const IR_VERSION: i64 = 8;

/// Returns the bytes of the file. `tensors` are float32, with m2t's names.
pub(super) fn encode(
    model: &Model,
    tensors: Vec<NamedTensor>,
    about: &About,
    head: Option<&Head>,
) -> Vec<u8> {
    let has_projector = about.contains_key("projector");
    let width = if has_projector {
        model.low_dim.into()
    } else {
        model.feature_width()
    };
    // Leaves out `num_batches_tracked`, which no node reads.
    let weights = tensors
        .into_iter()
        .filter(|(_, tensor)| tensor.dtype == Dtype::F32);
    let initializer = weights.map(|(name, tensor)| Tensor {
        dims: tensor.shape.iter().map(|&side| side as i64).collect(),
        data_type: FLOAT,
        name,
        raw_data: tensor.bytes,
    });
    let images = [Side::free("N"), Side::fixed(3), Side::free("H"), Side::free("W")];
    let mut nodes = Nodes::of(model, has_projector);
    let (output, width) = match head {
        Some(head) => (nodes.linear(OUTPUT, "fc", LOGITS), head.classes.len() as i64),
        None => (OUTPUT.to_owned(), width),
    };
    let rows = [Side::free("N"), Side::fixed(width)];
    let graph = Graph {
        node: nodes.0,
        name: model.arch.to_string(),
        initializer: initializer.collect(),
        input: vec![ValueInfo::floats(INPUT, images.into())],
        output: vec![ValueInfo::floats(&output, rows.into())],
    };
    // `format` describes files of tensors.
    let about = about.iter().filter(|(key, _)| **key != "format");
    let metadata = about.map(|(key, value)| Entry {
        key: (*key).to_owned(),
        value: value.clone(),
    });
    let file = ModelFile {
        ir_version: IR_VERSION,
        producer_name: "m2t".to_owned(),
        producer_version: env!("CARGO_PKG_VERSION").to_owned(),
        graph: Some(graph),
        opset_import: vec![OperatorSet {
            version: OPERATOR_SET,
        }],
        metadata_props: metadata.collect(),
    };
    file.encode_to_vec()
}

/// In the order of computation. A node has the name of its result, which each method returns.
struct Nodes(Vec<Node>);

impl Nodes {
    fn of(model: &Model, has_projector: bool) -> Self {
        let mut nodes = Self(Vec::new());
        let mut x = nodes.layers(INPUT, &model.layers());
        x = nodes.add(
            "Flatten",
            if has_projector { "flatten" } else { OUTPUT },
            &[&x],
            Vec::new(),
        );
        if has_projector {
            x = nodes.linear(&x, "fc.0", "fc.0");
            x = nodes.norm(&x, "fc.1");
            x = nodes.activate(&x, Activation::Relu);
            nodes.linear(&x, "fc.3", OUTPUT);
        }
        nodes
    }

    fn linear(&mut self, x: &str, layer: &str, name: &str) -> String {
        let [weight, bias] = ["weight", "bias"].map(|tensor| format!("{layer}.{tensor}"));
        self.add(
            "Gemm",
            name,
            &[x, &weight, &bias],
            vec![Attribute::integer("transB", 1)],
        )
    }

    fn layers(&mut self, input: &str, layers: &[Layer]) -> String {
        let mut x = input.to_owned();
        for layer in layers {
            x = match layer {
                Layer::Convolution(convolution) => self.convolution(&x, convolution),
                Layer::MaxPool => self.add("MaxPool", "maxpool", &[&x], window(3, 2)),
                Layer::AveragePool { name } => self.add("GlobalAveragePool", name, &[&x], Vec::new()),
                Layer::Residual {
                    name,
                    branch,
                    shortcut,
                    activation,
                } => {
                    let y = self.layers(&x, branch);
                    let shortcut = shortcut
                        .as_ref()
                        .map(|convolution| self.convolution(&x, convolution));
                    let sum = self.add("Add", name, &[&y, &shortcut.unwrap_or(x)], Vec::new());
                    self.activate(&sum, *activation)
                }
                Layer::Gate { name, layers } => {
                    let scale = self.layers(&x, layers);
                    self.add("Mul", name, &[&x, &scale], Vec::new())
                }
            };
        }
        x
    }

    fn convolution(&mut self, x: &str, convolution: &Convolution) -> String {
        let (name, shape) = (&convolution.name.own, convolution.shape);
        let [weight, bias] = ["weight", "bias"].map(|tensor| format!("{name}.{tensor}"));
        let mut attributes = window(shape.kernel, shape.stride);
        attributes.extend((shape.groups > 1).then(|| Attribute::integer("group", shape.groups)));
        let y = match &convolution.norm {
            Some(norm) => {
                let y = self.add("Conv", name, &[x, &weight], attributes);
                self.norm(&y, &norm.own)
            }
            None => self.add("Conv", name, &[x, &weight, &bias], attributes),
        };
        self.activate(&y, convolution.activation)
    }

    fn norm(&mut self, x: &str, norm: &str) -> String {
        let [scale, bias, mean, var] =
            ["weight", "bias", "running_mean", "running_var"].map(|tensor| format!("{norm}.{tensor}"));
        let epsilon = vec![Attribute::float("epsilon", EPSILON as f32)];
        self.add(
            "BatchNormalization",
            norm,
            &[x, &scale, &bias, &mean, &var],
            epsilon,
        )
    }

    fn activate(&mut self, x: &str, activation: Activation) -> String {
        let (operator, attributes) = match activation {
            Activation::None => return x.to_owned(),
            Activation::Relu => ("Relu", Vec::new()),
            Activation::HardSwish => ("HardSwish", Vec::new()),
            // The default slope is 0.2.
            Activation::HardSigmoid => ("HardSigmoid", vec![Attribute::float("alpha", 1.0 / 6.0)]),
        };
        self.add(
            operator,
            &format!("{x}.{}", operator.to_lowercase()),
            &[x],
            attributes,
        )
    }

    fn add(&mut self, operator: &str, name: &str, inputs: &[&str], attribute: Vec<Attribute>) -> String {
        self.0.push(Node {
            input: inputs.iter().map(|&input| input.to_owned()).collect(),
            output: vec![name.to_owned()],
            name: name.to_owned(),
            op_type: operator.to_owned(),
            attribute,
        });
        name.to_owned()
    }
}

/// Returns the attributes of a square window that is padded by half its side.
fn window(kernel: i64, stride: i64) -> Vec<Attribute> {
    vec![
        Attribute::integers("kernel_shape", vec![kernel; 2]),
        Attribute::integers("strides", vec![stride; 2]),
        Attribute::integers("pads", vec![kernel / 2; 4]),
    ]
}
