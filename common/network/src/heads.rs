//! The layout of the heads on an encoder: projector, predictor, and the classifier of a linear evaluation.

use crate::Model;
use crate::graph::feature_map::MapShape;
use crate::layout::{LayoutPrefix, NormId, ParameterId, ParameterLayout, ParameterRole};

/// Precedes the names of the head on the feature map.
pub const PATCH_HEAD: &str = "fc.patches.";

/// An encoder with the heads that pretrain it.
#[derive(Clone, Debug)]
pub struct Heads {
    pub layout: ParameterLayout,
    pub encoder: LayoutPrefix,
    /// Everything before the predictor.
    pub teacher: LayoutPrefix,
    /// The layout of a student without a predictor.
    pub without_predictor: ParameterLayout,
    pub projector: Head,
    pub predictor: Head,
    /// One for each part of the feature map, in a distillation with a loss on patches.
    pub patches: Vec<PatchHead>,
}

/// Projector or predictor: Linear, BatchNorm, ReLU, Linear. Maps [B, in] to [B, out].
#[derive(Clone, Copy, Debug)]
pub struct Head {
    pub first: Linear,
    pub norm: Norm,
    pub last: Linear,
}

/// BatchNorm and a linear layer, for each patch. A deeper head would learn what the map itself should.
#[derive(Clone, Copy, Debug)]
pub struct PatchHead {
    pub norm: Norm,
    pub linear: Linear,
}

/// The published linear head: a linear layer, then BatchNorm over the classes. Maps features [B, d] to logits [B, classes].
#[derive(Debug)]
pub struct Classifier {
    pub layout: ParameterLayout,
    pub linear: Linear,
    pub norm: Norm,
}

#[derive(Clone, Copy, Debug)]
pub struct Linear {
    pub weight: ParameterId,
    pub bias: ParameterId,
}

#[derive(Clone, Copy, Debug)]
pub struct Norm {
    pub weight: ParameterId,
    pub bias: ParameterId,
    pub layer: NormId,
}

impl Heads {
    /// `layout` is that of the encoder of `model`.
    pub fn new(model: &Model, layout: ParameterLayout) -> Self {
        Self::with_patches(model, layout, &[], 0)
    }

    /// Adds heads that give `width` channels for the parts of a feature map.
    pub fn with_patches(model: &Model, mut layout: ParameterLayout, map: &[MapShape], width: i64) -> Self {
        let encoder = layout.prefix();
        let [hidden, low] = [model.hidden_dim, model.low_dim].map(i64::from);
        let projector = Head::new(&mut layout, [0, 1, 3], [model.feature_width(), hidden, low]);

        let mut patches = Vec::new();
        for (number, part) in map.iter().enumerate() {
            let roles = [
                ParameterRole::Linear,
                ParameterRole::LinearBias { fan_in: part.width },
            ];
            patches.push(PatchHead {
                norm: Norm::new(&mut layout, &format!("{PATCH_HEAD}{number}.norm"), part.width),
                linear: Linear::new(
                    &mut layout,
                    &format!("{PATCH_HEAD}{number}.linear"),
                    [part.width, width],
                    roles,
                ),
            });
        }
        let without_predictor = layout.clone();

        let predictor = Head::new(&mut layout, [4, 5, 7], [low, hidden, low]);
        Self {
            layout,
            encoder,
            teacher: without_predictor.prefix(),
            without_predictor,
            projector,
            predictor,
            patches,
        }
    }
}

impl Head {
    /// `places` are the layers' numbers below `fc` in published checkpoints. `widths` are in, hidden and out.
    fn new(layout: &mut ParameterLayout, places: [u32; 3], widths: [i64; 3]) -> Self {
        let name = |i: usize| format!("fc.{}", places[i]);
        let roles = |fan_in| [ParameterRole::Linear, ParameterRole::LinearBias { fan_in }];
        Self {
            first: Linear::new(layout, &name(0), [widths[0], widths[1]], roles(widths[0])),
            norm: Norm::new(layout, &name(1), widths[1]),
            last: Linear::new(layout, &name(2), [widths[1], widths[2]], roles(widths[1])),
        }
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
}

impl Norm {
    fn new(layout: &mut ParameterLayout, name: &str, channels: i64) -> Self {
        let (layer, [weight, bias]) = layout.affine_norm(name, channels);
        Self { weight, bias, layer }
    }
}
