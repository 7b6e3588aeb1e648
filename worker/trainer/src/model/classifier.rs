//! The published linear head: a linear layer, then BatchNorm over the classes.

use m2t_common::network::Model;
use m2t_torch::norm::Epilogue;
use m2t_weights::layout::{ParameterLayout, ParameterRole};
use tch::Tensor;

use super::head::Linear;
use super::norm::{Norm, Normalise};

/// Maps features [B, d] to logits [B, classes].
#[derive(Debug)]
pub struct Classifier {
    pub layout: ParameterLayout,
    linear: Linear,
    norm: Norm,
}

impl Classifier {
    pub fn new(encoder: &Model, classes: u32) -> Self {
        let (width, classes) = (encoder.feature_width(), i64::from(classes));
        let mut layout = ParameterLayout::default();
        let roles = [ParameterRole::ClassifierWeight, ParameterRole::ClassifierBias];
        let linear = Linear::new(&mut layout, "fc", [width, classes], roles);
        let norm = Norm::new(&mut layout, "bn", classes);
        Self { layout, linear, norm }
    }

    pub fn forward(&self, features: &Tensor, weights: &[Tensor], norm: &mut impl Normalise) -> Tensor {
        let logits = self.linear.forward(features, weights); // [B, classes]
        self.norm.forward(logits, weights, norm, Epilogue::Nothing)
    }
}
