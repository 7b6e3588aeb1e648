//! The heads on an encoder: projector, predictor, and the classifier of a linear evaluation.

use m2t_common::network::Model;
use m2t_torch::norm::Epilogue;
use m2t_weights::layout::{ParameterId, ParameterLayout, ParameterRole};
use tch::{Kind, Tensor};

use super::norm::{Norm, Normalise};
use super::product::linear;

/// Projector or predictor: Linear, BatchNorm, ReLU, Linear. Maps [B, in] to [B, out].
#[derive(Debug)]
pub struct Head {
    first: Linear,
    norm: Norm,
    last: Linear,
}

/// The published linear head: a linear layer, then BatchNorm over the classes. Maps features [B, d] to logits
/// [B, classes].
#[derive(Debug)]
pub struct Classifier {
    pub layout: ParameterLayout,
    linear: Linear,
    norm: Norm,
}

#[derive(Debug)]
struct Linear {
    weight: ParameterId,
    bias: ParameterId,
}

impl Head {
    /// `places` are the layers' numbers below `fc` in published checkpoints. `widths` are in, hidden and out.
    pub fn new(layout: &mut ParameterLayout, places: [u32; 3], widths: [i64; 3]) -> Self {
        let name = |i: usize| format!("fc.{}", places[i]);
        let roles = |fan_in| [ParameterRole::Linear, ParameterRole::LinearBias { fan_in }];
        Self {
            first: Linear::new(layout, &name(0), [widths[0], widths[1]], roles(widths[0])),
            norm: Norm::new(layout, &name(1), widths[1]),
            last: Linear::new(layout, &name(2), [widths[1], widths[2]], roles(widths[1])),
        }
    }

    /// Returns the type of the state, which the weights of a norm keep.
    pub fn state_kind(&self, weights: &[Tensor]) -> Kind {
        weights[self.norm.weight.0].kind()
    }

    pub fn forward(&self, x: &Tensor, weights: &[Tensor], norm: &mut impl Normalise) -> Tensor {
        let hidden = self.first.forward(x, weights);
        let hidden = self.norm.forward(hidden, weights, norm, Epilogue::Relu); // [B, h]
        self.last.forward(&hidden, weights)
    }
}

impl Classifier {
    pub fn new(encoder: &Model, classes: u32) -> Self {
        let width = encoder.feature_width();
        let classes = i64::from(classes);
        let roles = [ParameterRole::ClassifierWeight, ParameterRole::ClassifierBias];

        let mut layout = ParameterLayout::default();
        let linear = Linear::new(&mut layout, "fc", [width, classes], roles);
        let norm = Norm::new(&mut layout, "bn", classes);
        Self { layout, linear, norm }
    }

    pub fn forward(&self, features: &Tensor, weights: &[Tensor], norm: &mut impl Normalise) -> Tensor {
        let logits = self.linear.forward(features, weights); // [B, classes]
        self.norm.forward(logits, weights, norm, Epilogue::Nothing)
    }
}

impl Linear {
    /// `roles` are those of weight and bias.
    fn new(
        layout: &mut ParameterLayout,
        name: &str,
        [from, to]: [i64; 2],
        roles: [ParameterRole; 2],
    ) -> Self {
        let weight = layout.parameter(format!("{name}.weight"), &[to, from], roles[0]);
        let bias = layout.parameter(format!("{name}.bias"), &[to], roles[1]);
        Self { weight, bias }
    }

    fn forward(&self, x: &Tensor, weights: &[Tensor]) -> Tensor {
        linear(x, &weights[self.weight.0], &weights[self.bias.0])
    }
}
