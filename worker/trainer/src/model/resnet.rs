//! The encoder. `m2t-common` has the table of ResNets. Parameters have torchvision's names.

use m2t_common::recipe::{BlockShape, ConvShape, Model, Stem};
use m2t_torch::norm::{Epilogue, fork};
use m2t_weights::layout::{ParameterId, ParameterLayout, ParameterRole};
use tch::Tensor;

use super::norm::{Norm, Normalise};
use super::product::conv2d;

/// Maps images [B, 3, H, W] to features [B, d], by global average pooling.
#[derive(Debug)]
pub struct Encoder {
    stem: ConvNorm,
    pool: Stem,
    blocks: Vec<ResidualBlock>,
}

#[derive(Debug)]
struct ConvNorm {
    weight: ParameterId,
    shape: ConvShape,
    norm: Norm,
}

/// Two 3×3 convolutions, or 1×1, 3×3 and 1×1.
#[derive(Debug)]
struct ResidualBlock {
    convolutions: Vec<ConvNorm>,
    downsample: Option<ConvNorm>,
}

impl Encoder {
    pub fn new(model: &Model, layout: &mut ParameterLayout) -> Self {
        let stem = ConvNorm::new(layout, ["conv1", "bn1"], model.first_convolution());
        let mut blocks = Vec::new();
        for (stage, shapes) in (1..).zip(model.stages()) {
            for (i, shape) in shapes.iter().enumerate() {
                blocks.push(ResidualBlock::new(layout, &format!("layer{stage}.{i}"), shape));
            }
        }
        Self {
            stem,
            pool: model.stem,
            blocks,
        }
    }

    pub fn forward(&self, images: &Tensor, weights: &[Tensor], norm: &mut impl Normalise) -> Tensor {
        let mut x = self.stem.forward(images, weights, norm, Epilogue::Relu); // [B, C, H/2, W/2], or [B, C, H, W]
        if self.pool == Stem::Imagenet {
            x = x.max_pool2d([3, 3], [2, 2], [1, 1], [1, 1], false); // [B, C, H/4, W/4]
        }
        for block in &self.blocks {
            x = block.forward(&x, weights, norm);
        }
        x.mean_dim([2, 3].as_slice(), false, None) // [B, d]
    }

    /// Returns the last BatchNorm weight of each block whose shortcut is its input. Zeros there make it the identity.
    pub fn branch_scales(&self) -> Vec<ParameterId> {
        let blocks = self.blocks.iter().filter(|block| block.downsample.is_none());
        let last_layers = blocks.filter_map(|block| block.convolutions.last());
        last_layers.map(|layer| layer.norm.weight).collect()
    }
}

impl ConvNorm {
    fn new(layout: &mut ParameterLayout, [conv, norm]: [&str; 2], shape: ConvShape) -> Self {
        let size = [shape.to, shape.from, shape.kernel, shape.kernel];
        let weight = layout.parameter(format!("{conv}.weight"), &size, ParameterRole::Convolution);
        let norm = Norm::new(layout, norm, shape.to);
        Self { weight, shape, norm }
    }

    fn forward(
        &self,
        x: &Tensor,
        weights: &[Tensor],
        norm: &mut impl Normalise,
        epilogue: Epilogue<'_>,
    ) -> Tensor {
        let ConvShape { stride, kernel, .. } = self.shape;
        let y = conv2d(x, &weights[self.weight.0], stride, kernel / 2);
        self.norm.forward(y, weights, norm, epilogue)
    }
}

impl ResidualBlock {
    fn new(layout: &mut ParameterLayout, name: &str, shape: &BlockShape) -> Self {
        let mut add =
            |conv: String, norm: String, shape: &ConvShape| ConvNorm::new(layout, [&conv, &norm], *shape);
        let convolutions = (1..)
            .zip(&shape.convolutions)
            .map(|(i, shape)| add(format!("{name}.conv{i}"), format!("{name}.bn{i}"), shape))
            .collect();
        let downsample = shape.downsample.as_ref().map(|shape| {
            let [conv, norm] = [0, 1].map(|i| format!("{name}.downsample.{i}"));
            add(conv, norm, shape)
        });
        Self {
            convolutions,
            downsample,
        }
    }

    fn forward(&self, x: &Tensor, weights: &[Tensor], norm: &mut impl Normalise) -> Tensor {
        let (last, first) = self
            .convolutions
            .split_last()
            .expect("a block has two convolutions or three");
        let mut y = x.shallow_clone();
        for convolution in first {
            y = convolution.forward(&y, weights, norm, Epilogue::Relu);
        }
        let x = fork(x).expect("any tensor can have a second use");
        let shortcut = match &self.downsample {
            Some(downsample) => downsample.forward(&x, weights, norm, Epilogue::Nothing),
            None => x,
        };
        last.forward(&y, weights, norm, Epilogue::AddRelu(&shortcut))
    }
}
