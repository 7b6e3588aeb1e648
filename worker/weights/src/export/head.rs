//! A linear classifier after the encoder, which an export holds as torchvision's `fc`.

use m2t_common::recipe::Arch;
use safetensors::Dtype;
use serde_json::json;

use super::{ExportFormat, NamedTensor};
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
    pub(super) fn tensors(&self) -> [NamedTensor; 2] {
        let tensor = |values: &[f32], shape| NamedBytes {
            dtype: Dtype::F32,
            shape,
            bytes: values.iter().flat_map(|value| value.to_le_bytes()).collect(),
        };
        let n = self.classes.len();
        [
            (
                "fc.weight".to_owned(),
                tensor(&self.weight, vec![n, self.weight.len() / n]),
            ),
            ("fc.bias".to_owned(), tensor(&self.bias, vec![n])),
        ]
    }

    /// Returns its entry in the metadata.
    pub(super) fn about(&self) -> (&'static str, String) {
        ("classes", json!(self.classes).to_string())
    }

    /// Returns the part of the card that describes and loads the classifier. The code is indented, because a class's name
    /// could end a fence.
    pub(super) fn loading(&self, format: ExportFormat, file: &str, arch: Arch) -> String {
        // A string of JSON is one of Python, whatever the name contains.
        let (in_timm, file) = (json!(format!("local-dir:{file}")), json!(file));
        let in_torchvision = |module: &str, weights: String| {
            format!(
                "import {module}, torchvision\nmodel = torchvision.models.{arch}(num_classes=len(classes)).eval()\n\
                 model.load_state_dict({weights})"
            )
        };
        let load = match format {
            ExportFormat::Safetensors => in_torchvision(
                "safetensors.torch",
                format!("safetensors.torch.load_file({file})"),
            ),
            ExportFormat::Pth => in_torchvision("torch", format!("torch.load({file}, weights_only=True)")),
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
