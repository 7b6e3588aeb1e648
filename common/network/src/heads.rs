//! The layout of the heads on an encoder: projector, predictor, and the classifier of a linear evaluation.

use crate::graph::feature_map::MapShape;
use crate::layout::{LayoutPrefix, NormId, ParameterId, ParameterLayout, ParameterRole};
use crate::{Model, ProjectorKind};

/// Precedes the names of the head on the feature map.
pub const PATCH_HEAD: &str = "fc.patches.";
/// Precedes the names of the predictors for further kinds of views.
pub const FURTHER_PREDICTOR: &str = "fc.predictors.";
/// The layers that a projector of three layers has between `fc.1` and `fc.3`: Linear and BatchNorm.
pub const MIDDLE: [&str; 2] = ["fc.middle.0", "fc.middle.1"];
/// The BatchNorm layer after `fc.3`.
pub const LAST_NORM: &str = "fc.last_norm";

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
    /// One for each kind of view.
    pub predictors: Vec<Head>,
    /// One for each part of the feature map, in a distillation with a loss on patches.
    pub patches: Vec<PatchHead>,
}

/// Projector or predictor. Maps [B, in] to [B, out]. A hidden layer ends with its norm and a ReLU, or with GELU if it has no norm.
#[derive(Clone, Copy, Debug)]
pub struct Head {
    pub first: HeadLayer,
    pub middle: Option<HeadLayer>,
    pub last: HeadLayer,
}

#[derive(Clone, Copy, Debug)]
pub struct HeadLayer {
    pub linear: Linear,
    pub norm: Option<Norm>,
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

/// Linear layers side by side on standardised features, which are [B, d], or [B, 2d] with the mean of the patches.
#[derive(Debug)]
pub struct ClassifierGrid {
    pub layout: ParameterLayout,
    /// The statistics of the features.
    pub norm: NormId,
    /// Each with the layout up to its end.
    pub heads: Vec<(Linear, LayoutPrefix)>,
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
        let projector = Head::projector(&mut layout, model);

        let mut patches = Vec::new();
        for (number, part) in map.iter().enumerate() {
            patches.push(PatchHead {
                norm: Norm::new(&mut layout, &format!("{PATCH_HEAD}{number}.norm"), part.width),
                linear: Linear::of_head(
                    &mut layout,
                    &format!("{PATCH_HEAD}{number}.linear"),
                    [part.width, width],
                ),
            });
        }
        let without_predictor = layout.clone();

        let predictor = Head::predictor(&mut layout, model, "fc.");
        Self {
            layout,
            encoder,
            teacher: without_predictor.prefix(),
            without_predictor,
            projector,
            predictors: vec![predictor],
            patches,
        }
    }

    pub fn add_predictor(&mut self, model: &Model, kind_of_view: &str) {
        let prefix = format!("{FURTHER_PREDICTOR}{kind_of_view}.");
        self.predictors
            .push(Head::predictor(&mut self.layout, model, &prefix));
    }
}

/// The layers have their numbers in published checkpoints.
impl Head {
    fn projector(layout: &mut ParameterLayout, model: &Model) -> Self {
        let [hidden, low] = [model.hidden_dim, model.low_dim].map(i64::from);
        let kind = model.projector_kind;
        let mut layer = |name: &str, norm: Option<&str>, widths| match kind {
            ProjectorKind::Dino => HeadLayer::of_dino(layout, name, widths),
            ProjectorKind::Byol | ProjectorKind::Simclr => HeadLayer::new(layout, name, norm, widths),
        };

        let last_norm = (kind == ProjectorKind::Simclr).then_some(LAST_NORM);
        Self {
            first: layer("fc.0", Some("fc.1"), [model.feature_width(), hidden]),
            middle: (model.projector_layers == 3)
                .then(|| layer(MIDDLE[0], Some(MIDDLE[1]), [hidden, hidden])),
            last: layer("fc.3", last_norm, [hidden, low]),
        }
    }

    fn predictor(layout: &mut ParameterLayout, model: &Model, prefix: &str) -> Self {
        let [hidden, low] = [model.hidden_dim, model.low_dim].map(i64::from);
        let [first, norm, last] = [4, 5, 7].map(|number| format!("{prefix}{number}"));
        Self {
            first: HeadLayer::new(layout, &first, Some(&norm), [low, hidden]),
            middle: None,
            last: HeadLayer::new(layout, &last, None, [hidden, low]),
        }
    }
}

impl HeadLayer {
    fn new(layout: &mut ParameterLayout, name: &str, norm: Option<&str>, widths: [i64; 2]) -> Self {
        Self {
            linear: Linear::of_head(layout, name, widths),
            norm: norm.map(|name| Norm::new(layout, name, widths[1])),
        }
    }

    /// Without a norm, random biases would give all images nearly the same projection.
    fn of_dino(layout: &mut ParameterLayout, name: &str, widths: [i64; 2]) -> Self {
        let roles = [ParameterRole::DinoWeight, ParameterRole::ClassifierBias];
        Self {
            linear: Linear::new(layout, name, widths, roles),
            norm: None,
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

impl ClassifierGrid {
    /// Each head takes as many of the first features as `widths` says.
    pub fn new(widths: &[i64], classes: u32) -> Self {
        let roles = [ParameterRole::ClassifierWeight, ParameterRole::ClassifierBias];
        let mut layout = ParameterLayout::default();
        let n_features = widths.iter().copied().max().unwrap_or(0);
        let norm = layout.norm("features".to_owned(), n_features, 0.0, None);

        let mut heads = Vec::new();
        for (number, &width) in widths.iter().enumerate() {
            let linear = Linear::new(
                &mut layout,
                &format!("heads.{number}"),
                [width, classes.into()],
                roles,
            );
            heads.push((linear, layout.prefix()));
        }
        Self { layout, norm, heads }
    }
}

impl Linear {
    fn of_head(layout: &mut ParameterLayout, name: &str, widths: [i64; 2]) -> Self {
        let bias = ParameterRole::LinearBias { fan_in: widths[0] };
        Self::new(layout, name, widths, [ParameterRole::Linear, bias])
    }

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
