//! The table of encoders, and the convolutions that each consists of.
//!
//! They are ResNets v1.5 ("Deep Residual Learning for Image Recognition", arXiv 1512.03385). As in torchvision,
//! the stride of a bottleneck is in its 3×3 convolution.

use derive_more::Display;
use serde::{Deserialize, Serialize};

use super::{Model, Stem};

macro_rules! table_of_resnets {
    ($($name:ident: $block:ident $depths:expr;)*) => {
        /// ResNet variants, as torchvision names them.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Display)]
        #[display(rename_all = "lowercase")]
        #[serde(rename_all = "lowercase")]
        pub enum Arch {
            $($name,)*
        }

        impl Arch {
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            pub fn shape(self) -> ResnetShape {
                match self {
                    $(Self::$name => ResnetShape { depths: $depths, block: BlockKind::$block },)*
                }
            }
        }
    };
}

// Every program reads this table, so another ResNet needs only a row.
table_of_resnets! {
    Resnet18: Basic [2, 2, 2, 2];
    Resnet34: Basic [3, 4, 6, 3];
    Resnet50: Bottleneck [3, 4, 6, 3];
    Resnet101: Bottleneck [3, 4, 23, 3];
    Resnet152: Bottleneck [3, 8, 36, 3];
}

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

/// A convolution without bias. A BatchNorm layer follows each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConvShape {
    pub from: i64,
    pub to: i64,
    /// Side of the kernel.
    pub kernel: i64,
    pub stride: i64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockShape {
    pub convolutions: Vec<ConvShape>,
    /// In the shortcut, if the block changes the shape.
    pub downsample: Option<ConvShape>,
}

/// A convolution on images of a known size.
pub struct SizedConv {
    pub shape: ConvShape,
    /// Of its output, in pixels.
    pub side: f64,
}

impl SizedConv {
    fn new(shape: ConvShape, input_side: f64) -> Self {
        let side = (input_side / shape.stride as f64).ceil();
        Self { shape, side }
    }

    pub fn n_weights(&self) -> f64 {
        (self.shape.from * self.shape.to * self.shape.kernel * self.shape.kernel) as f64
    }
}

impl Model {
    pub fn first_convolution(&self) -> ConvShape {
        let (kernel, stride) = match self.stem {
            Stem::Imagenet => (7, 2),
            Stem::Small => (3, 1),
        };
        convolution(3, self.channels.into(), kernel, stride)
    }

    /// Returns the blocks of the four stages.
    pub fn stages(&self) -> [Vec<BlockShape>; 4] {
        let ResnetShape { depths, block } = self.arch.shape();
        let mut from = i64::from(self.channels);
        std::array::from_fn(|stage| {
            let inner = i64::from(self.channels) << stage;
            let blocks = (0..depths[stage]).map(|i| {
                let stride = if stage > 0 && i == 0 { 2 } else { 1 };
                let (convolutions, to) = (block.convolutions(from, inner, stride), inner * block.widening());
                let downsample = (stride != 1 || from != to).then(|| convolution(from, to, 1, stride));
                from = to;
                BlockShape {
                    convolutions,
                    downsample,
                }
            });
            blocks.collect()
        })
    }

    /// Returns every convolution of the encoder, with the side of its output for a view of `pixels`.
    pub fn convolutions(&self, pixels: u32) -> Vec<SizedConv> {
        let first = SizedConv::new(self.first_convolution(), f64::from(pixels));
        let mut side = first.side;
        let mut all = vec![first];
        if self.stem == Stem::Imagenet {
            side = (side / 2.0).ceil(); // pooling
        }
        for block in self.stages().into_iter().flatten() {
            all.extend(block.downsample.map(|shortcut| SizedConv::new(shortcut, side)));
            for shape in block.convolutions {
                let next = SizedConv::new(shape, side);
                side = next.side;
                all.push(next);
            }
        }
        all
    }

    /// Returns the multiply-adds of the encoder's convolutions for one view with this side.
    pub fn multiply_adds(&self, pixels: u32) -> f64 {
        let all = self.convolutions(pixels);
        all.iter()
            .map(|conv| conv.n_weights() * conv.side * conv.side)
            .sum()
    }

    /// Returns d, the number of features.
    pub fn feature_width(&self) -> i64 {
        (i64::from(self.channels) << 3) * self.arch.shape().block.widening()
    }
}

impl BlockKind {
    /// Returns the number of output channels, relative to the inner ones.
    fn widening(self) -> i64 {
        match self {
            Self::Basic => 1,
            Self::Bottleneck => 4,
        }
    }

    fn convolutions(self, from: i64, inner: i64, stride: i64) -> Vec<ConvShape> {
        match self {
            Self::Basic => vec![
                convolution(from, inner, 3, stride),
                convolution(inner, inner, 3, 1),
            ],
            Self::Bottleneck => vec![
                convolution(from, inner, 1, 1),
                convolution(inner, inner, 3, stride),
                convolution(inner, self.widening() * inner, 1, 1),
            ],
        }
    }
}

fn convolution(from: i64, to: i64, kernel: i64, stride: i64) -> ConvShape {
    ConvShape {
        from,
        to,
        kernel,
        stride,
    }
}
