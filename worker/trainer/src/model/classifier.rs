//! The published linear head: a linear layer, then BatchNorm over the classes.

use m2t_common::recipe::Model;
use m2t_torch::norm::Epilogue;
use m2t_weights::layout::{ParameterId, ParameterLayout, ParameterRole};
use tch::Tensor;

use super::norm::{Norm, Normalise};
use super::product::linear;

/// Maps features [B, d] to logits [B, classes].
#[derive(Debug)]
pub struct Classifier {
    pub layout: ParameterLayout,
    weight: ParameterId,
    bias: ParameterId,
    norm: Norm,
}

impl Classifier {
    pub fn new(encoder: &Model, classes: u32) -> Self {
        let (width, classes) = (encoder.feature_width(), i64::from(classes));
        let mut layout = ParameterLayout::default();
        Self {
            weight: layout.parameter(
                "fc.weight".to_owned(),
                &[classes, width],
                ParameterRole::ClassifierWeight,
            ),
            bias: layout.parameter("fc.bias".to_owned(), &[classes], ParameterRole::ClassifierBias),
            norm: Norm::new(&mut layout, "bn", classes),
            layout,
        }
    }

    pub fn forward(&self, features: &Tensor, weights: &[Tensor], norm: &mut impl Normalise) -> Tensor {
        let logits = linear(features, &weights[self.weight.0], &weights[self.bias.0]); // [B, classes]
        self.norm.forward(logits, weights, norm, Epilogue::Nothing)
    }
}
