//! An encoder as a graph of ONNX: normalised `images` [N, 3, H, W] to `features` [N, d]. A classifier
//! gives `logits` [N, classes] instead. Only ResNet and MobileNetV3 take any H and W. With the preprocessing the input is bytes [N, H, W, 3].
//!
//! BatchNorm is not folded into the convolutions. Runtimes do so when they load the file.

mod messages;
mod operators;
mod preprocessing;

use m2t_common::network::graph::Unary;
use m2t_common::network::heads::{LAST_NORM, MIDDLE};
use m2t_common::network::{EPSILON, Model, ProjectorKind};
use prost::Message;
use safetensors::Dtype;

use super::about::About;
use super::{ExportError, NamedTensor, Subject};
use crate::snapshot::NamedBytes;
use messages::{
    Attribute, Entry, FLOAT, Graph, INT64, ModelFile, Node, OperatorSet, Side, Tensor, UINT8, ValueInfo,
};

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
pub(super) fn file(
    subject: Subject<'_>,
    tensors: Vec<NamedTensor>,
    about: &About,
) -> Result<Vec<u8>, ExportError> {
    let mut nodes = Nodes::default();
    // Leaves out `num_batches_tracked`, which no node reads.
    for (name, tensor) in tensors
        .into_iter()
        .filter(|(_, tensor)| tensor.dtype == Dtype::F32)
    {
        nodes.weights(&name, tensor);
    }

    let images = nodes.input(subject);
    let x = operators::add_encoder(&mut nodes, subject, &images);
    let width = if let Some(model) = subject.model.filter(|_| subject.export.projector) {
        nodes.projector(model, &x);
        i64::from(model.low_dim)
    } else {
        nodes.add("Flatten", OUTPUT, &[&x], Vec::new());
        subject.width()
    };

    let file = nodes.into_file(subject, width, about);
    i32::try_from(file.encoded_len()).map_err(|_| ExportError::TooLarge)?;
    Ok(file.encode_to_vec())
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
        let input = if subject.export.preprocess {
            ValueInfo::new(INPUT, UINT8, vec![n, h, w, colours])
        } else if subject.network().is_list_of_layers() {
            ValueInfo::new(INPUT, FLOAT, vec![n, colours, h, w])
        } else {
            ValueInfo::new(INPUT, FLOAT, vec![n, colours, pixels.clone(), pixels])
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

    fn projector(&mut self, model: &Model, features: &str) {
        let mut x = self.add("Flatten", "flatten", &[features], Vec::new());
        let hidden = [["fc.0", "fc.1"], MIDDLE].into_iter();
        for [linear, norm] in hidden.take(model.projector_layers as usize - 1) {
            x = self.linear(&x, linear, linear);
            x = if model.projector_kind == ProjectorKind::Dino {
                self.gelu(Unary::Gelu, &x)
            } else {
                let x = self.norm(&x, norm);
                self.add("Relu", &format!("{norm}.relu"), &[&x], Vec::new())
            };
        }

        x = self.linear(&x, "fc.3", "fc.3");
        if model.projector_kind == ProjectorKind::Simclr {
            self.norm(&x, LAST_NORM);
        }
        self.rename_last(OUTPUT);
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

    fn rename_last(&mut self, name: &str) -> String {
        if let Some(last) = self.nodes.last_mut() {
            name.clone_into(&mut last.name);
            last.output = vec![name.to_owned()];
        }
        name.to_owned()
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
