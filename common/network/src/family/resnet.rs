//! ResNets v1.5 ("Deep Residual Learning for Image Recognition", arXiv 1512.03385). As in torchvision, the stride of a
//! bottleneck is in its 3×3 convolution. torchvision and timm have the same names.

use super::layers::{Activation, ConvShape, Convolution, FamilyTraits, Layer, LayerName, Stem};
use crate::layout::EPSILON;

pub(crate) const TRAITS: FamilyTraits = FamilyTraits {
    tag: "resnet",
    slowness: 1.0,
    channel_step: 1,
    has_small_stem: true,
    // A teacher gives back more than this size costs, and a step takes a third of the time that it takes at 224 pixels.
    distilled_pixels: 128,
    timm_classifier: "fc",
    torchvision_classifier: "fc",
    torchvision_epsilon: EPSILON,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResnetShape {
    /// Number of blocks in each stage.
    pub depths: [usize; 4],
    pub block: BlockKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlockKind {
    /// Two 3×3 convolutions.
    Basic,
    /// 1×1, 3×3 and 1×1 convolutions.
    Bottleneck,
}

impl ResnetShape {
    pub(crate) fn layers(self, channels: u32, stem: Stem) -> Vec<Layer> {
        let channels = i64::from(channels);
        let (kernel, stride) = match stem {
            Stem::Imagenet => (7, 2),
            Stem::Small => (3, 1),
        };
        let first = ConvShape::new(3, channels, kernel, stride);
        let first = normalised(["conv1", "bn1"].map(str::to_owned), first, Activation::Relu);
        let mut layers = vec![Layer::Convolution(first)];
        layers.extend((stem == Stem::Imagenet).then_some(Layer::MaxPool));

        let mut from = channels;
        for (stage, depth) in self.depths.into_iter().enumerate() {
            for i in 0..depth {
                let stride = if stage > 0 && i == 0 { 2 } else { 1 };
                let shapes = self.block.shapes(from, channels << stage, stride);
                let whole = ConvShape::new(from, shapes[shapes.len() - 1].to, 1, stride);
                layers.push(block(format!("layer{}.{i}", stage + 1), &shapes, whole));
                from = whole.to;
            }
        }

        layers.push(Layer::AveragePool {
            name: "avgpool".to_owned(),
        });
        layers
    }
}

impl BlockKind {
    fn shapes(self, from: i64, inner: i64, stride: i64) -> Vec<ConvShape> {
        match self {
            Self::Basic => vec![
                ConvShape::new(from, inner, 3, stride),
                ConvShape::new(inner, inner, 3, 1),
            ],
            Self::Bottleneck => vec![
                ConvShape::new(from, inner, 1, 1),
                ConvShape::new(inner, inner, 3, stride),
                ConvShape::new(inner, 4 * inner, 1, 1),
            ],
        }
    }
}

/// The shortcut has the convolution `whole`, unless that would keep the shape.
fn block(name: String, shapes: &[ConvShape], whole: ConvShape) -> Layer {
    let mut branch = Vec::new();
    for (i, shape) in (1..).zip(shapes) {
        let activation = if i < shapes.len() {
            Activation::Relu
        } else {
            Activation::None
        };
        let names = ["conv", "bn"].map(|kind| format!("{name}.{kind}{i}"));
        branch.push(Layer::Convolution(normalised(names, *shape, activation)));
    }

    let names = [0, 1].map(|i| format!("{name}.downsample.{i}"));
    let changes_shape = whole.stride != 1 || whole.from != whole.to;
    Layer::Residual {
        name,
        branch,
        shortcut: changes_shape.then(|| normalised(names, whole, Activation::None)),
        activation: Activation::Relu,
    }
}

fn normalised(names: [String; 2], shape: ConvShape, activation: Activation) -> Convolution {
    let [name, norm] = names.map(|name| LayerName::new(name.clone(), name));
    Convolution {
        name,
        shape,
        norm: Some(norm),
        activation,
    }
}
