//! A linear classifier after the encoder, which an export holds as the last layer of its library's network.

use m2t_common::network::Arch;
use safetensors::Dtype;
use serde_json::json;

use super::{ExportFormat, NamedTensor, NamingScheme};
use crate::snapshot::NamedBytes;

#[derive(Clone, Debug)]
pub struct Head {
    /// In the order of the logits.
    pub classes: Vec<String>,
    /// A row of the encoder's width for each class.
    pub weight: Vec<f32>,
    pub bias: Vec<f32>,
    /// A sentence on the accuracy that users may expect.
    pub expectation: String,
}

impl Head {
    pub(super) fn tensors(&self, layer: &str) -> [NamedTensor; 2] {
        let tensor = |values: &[f32], shape| NamedBytes {
            dtype: Dtype::F32,
            shape,
            bytes: values.iter().flat_map(|value| value.to_le_bytes()).collect(),
        };
        let n = self.classes.len();
        [
            (
                format!("{layer}.weight"),
                tensor(&self.weight, vec![n, self.weight.len() / n]),
            ),
            (format!("{layer}.bias"), tensor(&self.bias, vec![n])),
        ]
    }

    /// Returns its entry in the metadata.
    pub(super) fn about(&self) -> (&'static str, String) {
        ("classes", json!(self.classes).to_string())
    }

    /// Returns the part of the card that describes and loads the classifier. The code is indented, because a class's name
    /// could end a fence.
    pub(super) fn loading(
        &self,
        format: ExportFormat,
        file: &str,
        arch: Arch,
        names: NamingScheme,
    ) -> String {
        // A string of JSON is one of Python, whatever the name contains.
        let (in_timm, file) = (json!(format!("local-dir:{file}")), json!(file));
        let from_weights = |module: &str, weights: String| {
            let (library, model) = names.new_classifier(arch);
            format!("import {module}, {library}\nmodel = {model}.eval()\nmodel.load_state_dict({weights})")
        };
        let load = match format {
            ExportFormat::Safetensors => from_weights(
                "safetensors.torch",
                format!("safetensors.torch.load_file({file})"),
            ),
            ExportFormat::Pth => from_weights("torch", format!("torch.load({file}, weights_only=True)")),
            ExportFormat::Onnx => format!(
                "import onnxruntime\nsession = onnxruntime.InferenceSession({file})\n\
                 # logits, = session.run([\"logits\"], {{\"images\": images}})  # float32 [N, 3, H, W], normalised"
            ),
            ExportFormat::Timm => {
                format!("import timm\nmodel = timm.create_model({in_timm}, pretrained=True).eval()")
            }
            ExportFormat::Transformers => {
                format!(
                    "import transformers\nmodel = transformers.pipeline(\"image-classification\", {file})"
                )
            }
        };
        format!(
            "It ends with a linear classifier: {}. The softmax of its logits is a calibrated confidence.\n\n    \
             classes = {}\n    {}\n",
            self.expectation,
            json!(self.classes),
            load.replace('\n', "\n    ")
        )
    }
}
