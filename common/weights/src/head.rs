//! A linear classifier after the encoder, which an export holds as the last layer of its library's network.

use m2t_data::labels::class_list::ClassList;
use safetensors::Dtype;
use serde_json::json;

use crate::snapshot::NamedBytes;

#[derive(Clone, Debug)]
pub struct Head {
    /// In the order of the logits.
    pub classes: Vec<String>,
    /// A row for each class, of the encoder's width. After a ViT it may be twice that, for the mean of the patches.
    pub weight: Vec<f32>,
    pub bias: Vec<f32>,
    /// A sentence on the accuracy that users may expect.
    pub expectation: String,
}

impl Head {
    /// Of the classes in the metadata.
    pub(crate) const KEY: &str = "classes";
    /// Of the number of features in the metadata. A stored classifier may be [wider](Self::widened).
    pub(crate) const WIDTH_KEY: &str = "num_features";
    /// Of the metadata of a classifier that takes the mean of the patches too.
    pub(crate) const PATCHES_KEY: &str = "classifier_patches";
    /// The logit of a label that no training image has.
    const NEVER: f32 = -1e4;

    /// Takes a `weight` and a `bias` in the order of an index's classes, and gives output i to label i.
    pub fn of_classes(classes: &ClassList, weight: &[f32], bias: &[f32], expectation: String) -> Self {
        let width = weight.len() / bias.len();
        let n_outputs = classes.outputs().len();
        let mut head = Self {
            classes: classes.outputs().to_vec(),
            weight: vec![0.0; n_outputs * width],
            bias: vec![Self::NEVER; n_outputs],
            expectation,
        };

        for (class, (row, bias)) in (0..).zip(weight.chunks(width).zip(bias)) {
            let label = classes.label(class) as usize;
            head.weight[label * width..][..width].copy_from_slice(row);
            head.bias[label] = *bias;
        }
        head
    }

    /// Returns the number of its inputs.
    pub fn width(&self) -> usize {
        self.weight.len() / self.classes.len()
    }

    /// Returns a classifier that takes `width` inputs, and ignores the added ones.
    pub(crate) fn widened(&self, width: usize) -> Self {
        let rows = self.weight.chunks(self.width());
        let weight = rows
            .flat_map(|row| [row, &vec![0.0; width.saturating_sub(row.len())]].concat())
            .collect();
        Self {
            weight,
            ..self.clone()
        }
    }

    pub(crate) fn tensors(&self, layer: &str) -> [(String, NamedBytes); 2] {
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
    pub(crate) fn about(&self) -> (&'static str, String) {
        (Self::KEY, json!(self.classes).to_string())
    }
}
