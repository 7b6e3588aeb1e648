//! An encoder as a graph of ONNX: normalised `images` [N, 3, H, W] to `features` [N, d], for any N, H and W. A classifier
//! gives `logits` [N, classes] instead. A ViT takes one size only, and with the preprocessing the input is bytes [N, H, W, 3].
//!
//! BatchNorm is not folded into the convolutions. Runtimes do so when they load the file.

mod messages;
mod preprocessing;
mod vit;

use m2t_common::network::{Activation, Convolution, EPSILON, Layer, Model};
use prost::Message;
use safetensors::Dtype;

use super::about::About;
use super::{NamedTensor, Subject};
use crate::import::vit::Vit;
use crate::snapshot::NamedBytes;
use messages::{
    Attribute, Entry, FLOAT, Graph, INT64, ModelFile, Node, OperatorSet, Side, Tensor, UINT8, ValueInfo,
};
pub use vit::VitConstants;

/// The name of the classifier's layer.
pub(super) const CLASSIFIER: &str = "fc";

const INPUT: &str = "images";
const OUTPUT: &str = "features";
const LOGITS: &str = "logits";
/// Operators and file format of ONNX 1.12, which runtimes have read since 2022.
const OPERATOR_SET: i64 = 17;
const IR_VERSION: i64 = 8;
/// The first whose `Resize` antialiases.
const OPERATOR_SET_OF_PREPROCESSING: i64 = 18;

/// Returns the bytes of the file. `tensors` are float32, with m2t's names, and include the classifier's.
pub(super) fn of_convnet(
    subject: Subject<'_>,
    model: &Model,
    tensors: Vec<NamedTensor>,
    about: &About,
) -> Vec<u8> {
    let mut nodes = Nodes::default();
    // Leaves out `num_batches_tracked`, which no node reads.
    for (name, tensor) in tensors
        .into_iter()
        .filter(|(_, tensor)| tensor.dtype == Dtype::F32)
    {
        nodes.weights(&name, tensor);
    }

    let images = nodes.input(subject);
    let x = nodes.layers(&images, &model.layers());
    let width = if subject.export.projector {
        let x = nodes.add("Flatten", "flatten", &[&x], Vec::new());
        let x = nodes.linear(&x, "fc.0", "fc.0");
        let x = nodes.norm(&x, "fc.1");
        let x = nodes.activate(&x, Activation::Relu);
        nodes.linear(&x, "fc.3", OUTPUT);
        i64::from(model.low_dim)
    } else {
        nodes.add("Flatten", OUTPUT, &[&x], Vec::new());
        model.feature_width()
    };

    nodes.into_file(subject, width, about).encode_to_vec()
}

/// Returns the bytes of the file; `None` if they are more than a message of protobuf can have.
pub(super) fn of_vit(
    subject: Subject<'_>,
    vit: Vit<NamedBytes>,
    constants: VitConstants,
    about: &About,
) -> Option<Vec<u8>> {
    let mut nodes = Nodes::default();
    for (name, tensor) in subject.head.into_iter().flat_map(|head| head.tensors(CLASSIFIER)) {
        nodes.weights(&name, tensor);
    }

    let width = vit.class_token.shape[2] as i64;
    let images = nodes.input(subject);
    vit::add(&mut nodes, &images, vit, constants);

    let file = nodes.into_file(subject, width, about);
    i32::try_from(file.encoded_len())
        .is_ok()
        .then(|| file.encode_to_vec())
}

/// A graph under construction. A node or a constant has the name of its result, which each method returns.
#[derive(Default)]
struct Nodes {
    /// In the order of computation.
    nodes: Vec<Node>,
    constants: Vec<Tensor>,
}

impl Nodes {
    /// Returns the normalised images.
    fn input(&mut self, subject: Subject<'_>) -> String {
        match subject.export.preprocess {
            true => preprocessing::add(self, subject.view),
            false => INPUT.to_owned(),
        }
    }

    /// Adds the classifier to the features, which have this `width`.
    fn into_file(mut self, subject: Subject<'_>, width: i64, about: &About) -> ModelFile {
        let (output, width) = match subject.head {
            Some(head) => (self.linear(OUTPUT, CLASSIFIER, LOGITS), head.classes.len() as i64),
            None => (OUTPUT.to_owned(), width),
        };

        let [n, h, w] = ["N", "H", "W"].map(Side::free);
        let colours = Side::fixed(3);
        let pixels = Side::fixed(subject.view.pixels.into());
        let input = match subject.model {
            _ if subject.export.preprocess => ValueInfo::new(INPUT, UINT8, vec![n, h, w, colours]),
            Some(_) => ValueInfo::new(INPUT, FLOAT, vec![n, colours, h, w]),
            None => ValueInfo::new(INPUT, FLOAT, vec![n, colours, pixels.clone(), pixels]),
        };
        let graph = Graph {
            node: self.nodes,
            name: about["arch"].clone(),
            initializer: self.constants,
            input: vec![input],
            output: vec![ValueInfo::new(
                &output,
                FLOAT,
                vec![Side::free("N"), Side::fixed(width)],
            )],
        };

        // `format` describes files of tensors.
        let about = about.iter().filter(|(key, _)| **key != "format");
        let metadata = about.map(|(key, value)| Entry {
            key: (*key).to_owned(),
            value: value.clone(),
        });
        let version = if subject.export.preprocess {
            OPERATOR_SET_OF_PREPROCESSING
        } else {
            OPERATOR_SET
        };
        ModelFile {
            ir_version: IR_VERSION,
            producer_name: "m2t".to_owned(),
            producer_version: env!("CARGO_PKG_VERSION").to_owned(),
            graph: Some(graph),
            opset_import: vec![OperatorSet { version }],
            metadata_props: metadata.collect(),
        }
    }

    /// `tensor` is float32.
    fn weights(&mut self, name: &str, tensor: NamedBytes) -> String {
        let dims = tensor.shape.iter().map(|&side| side as i64).collect();
        self.constant(name, FLOAT, dims, tensor.bytes)
    }

    fn floats(&mut self, name: &str, dims: Vec<i64>, values: &[f64]) -> String {
        let bytes = values.iter().flat_map(|value| (*value as f32).to_le_bytes());
        self.constant(name, FLOAT, dims, bytes.collect())
    }

    fn integers(&mut self, name: &str, values: &[i64]) -> String {
        let bytes = values.iter().flat_map(|value| value.to_le_bytes());
        self.constant(name, INT64, vec![values.len() as i64], bytes.collect())
    }

    fn constant(&mut self, name: &str, data_type: i32, dims: Vec<i64>, raw_data: Vec<u8>) -> String {
        self.constants.push(Tensor {
            dims,
            data_type,
            name: name.to_owned(),
            raw_data,
        });
        name.to_owned()
    }

    /// Adds a node that is named by its number.
    fn apply(&mut self, operator: &str, inputs: &[&str], attributes: Vec<Attribute>) -> String {
        let name = format!("{}.{}", operator.to_lowercase(), self.nodes.len());
        self.add(operator, &name, inputs, attributes)
    }

    /// Like [`Self::apply`], for an operator without attributes.
    fn plain(&mut self, operator: &str, inputs: &[&str]) -> String {
        self.apply(operator, inputs, Vec::new())
    }

    fn transpose(&mut self, x: &str, order: &[i64]) -> String {
        self.apply(
            "Transpose",
            &[x],
            vec![Attribute::integers("perm", order.to_vec())],
        )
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
        let name = &convolution.name.own;
        let shape = convolution.shape;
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
        self.nodes.push(Node {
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
