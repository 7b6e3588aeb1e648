//! The encoders that m2t trains, of which ResNet and MobileNetV3 are each described once as a list of [`Layer`]s.
//!
//! Tensor names, forward pass, initialisation, cost, import and the exports all follow from that list. A family of networks
//! is one file in `network/`, which builds it from a table. Any other network is a graph in the weights crate, and has a [`BackboneSummary`].

mod backbone;
mod mobilenet;
mod named_size;
mod resnet;

use derive_more::Display;
use serde::{Deserialize, Serialize};

pub use backbone::BackboneSummary;
use mobilenet::MobilenetShape;
pub use named_size::{ConvnextSize, NamedSize, VitSize};
pub use resnet::{BlockKind, ResnetShape};

/// The value of `channels` in the published networks.
pub const PUBLISHED_CHANNELS: u32 = 64;
/// Of the BatchNorm layers in the heads and the built-in networks.
pub const EPSILON: f64 = 1e-5;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Display)]
#[display(rename_all = "lowercase")]
#[serde(rename_all = "lowercase")]
pub enum Stem {
    /// 7×7 convolution of stride 2, then 3×3 max pooling of stride 2. As published, for 224 pixels.
    Imagenet,
    /// 3×3 convolution of stride 1 without pooling, for small images.
    Small,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Model {
    /// The encoder's architecture.
    pub arch: Arch,
    /// 64 as published; all widths are in proportion to it. A ResNet has so many channels after its stem.
    pub channels: u32,
    /// The encoder's first layers.
    pub stem: Stem,
    /// h, the hidden width of projector and predictor.
    pub hidden_dim: u32,
    /// z, the output width of projector and predictor.
    pub low_dim: u32,
    /// Present if `arch` is [`Arch::Backbone`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backbone: Option<Box<BackboneSummary>>,
}

macro_rules! table_of_networks {
    ($($arch:ident $name:literal $(in timm $timm:literal)? = $family:expr;)*) => {
        /// The encoders, as torchvision or timm names them.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
        pub enum Arch {
            $(#[display($name)] #[serde(rename = $name $(, alias = $timm)?)] $arch,)*
            /// The network of a backbone file.
            #[display("backbone")]
            #[serde(rename = "backbone")]
            Backbone,
        }

        impl Arch {
            /// The built-in networks.
            pub const ALL: &[Self] = &[$(Self::$arch,)*];

            pub fn timm_name(self) -> &'static str {
                match self {
                    $(Self::$arch => [$($timm,)? $name][0],)*
                    Self::Backbone => "backbone",
                }
            }

            fn family(self) -> Family {
                match self {
                    $(Self::$arch => $family,)*
                    Self::Backbone => Family::Backbone,
                }
            }
        }
    };
}

table_of_networks! {
    Resnet18 "resnet18" = Family::resnet(BlockKind::Basic, [2, 2, 2, 2]);
    Resnet34 "resnet34" = Family::resnet(BlockKind::Basic, [3, 4, 6, 3]);
    Resnet50 "resnet50" = Family::resnet(BlockKind::Bottleneck, [3, 4, 6, 3]);
    Resnet101 "resnet101" = Family::resnet(BlockKind::Bottleneck, [3, 4, 23, 3]);
    Resnet152 "resnet152" = Family::resnet(BlockKind::Bottleneck, [3, 8, 36, 3]);
    MobilenetV3Large "mobilenet_v3_large" in timm "mobilenetv3_large_100" = Family::Mobilenet(&mobilenet::LARGE);
    MobilenetV3Small "mobilenet_v3_small" in timm "mobilenetv3_small_100" = Family::Mobilenet(&mobilenet::SMALL);
    VitTiny "vit_tiny" in timm "vit_tiny_patch16_224" = Family::vit(192, 12);
    VitSmall "vit_small" in timm "vit_small_patch16_224" = Family::vit(384, 12);
    VitBase "vit_base" in timm "vit_base_patch16_224" = Family::vit(768, 12);
    VitLarge "vit_large" in timm "vit_large_patch16_224" = Family::vit(1024, 24);
    ConvnextAtto "convnext_atto" = Family::convnext(1, 40, [2, 2, 6, 2]);
    ConvnextFemto "convnext_femto" = Family::convnext(1, 48, [2, 2, 6, 2]);
    ConvnextPico "convnext_pico" = Family::convnext(1, 64, [2, 2, 6, 2]);
    ConvnextNano "convnext_nano" = Family::convnext(1, 80, [2, 2, 8, 2]);
    ConvnextTiny "convnext_tiny" = Family::convnext(1, 96, [3, 3, 9, 3]);
    ConvnextSmall "convnext_small" = Family::convnext(1, 96, [3, 3, 27, 3]);
    ConvnextBase "convnext_base" = Family::convnext(1, 128, [3, 3, 27, 3]);
    ConvnextLarge "convnext_large" = Family::convnext(1, 192, [3, 3, 27, 3]);
    ConvnextV2Atto "convnextv2_atto" = Family::convnext(2, 40, [2, 2, 6, 2]);
    ConvnextV2Femto "convnextv2_femto" = Family::convnext(2, 48, [2, 2, 6, 2]);
    ConvnextV2Pico "convnextv2_pico" = Family::convnext(2, 64, [2, 2, 6, 2]);
    ConvnextV2Nano "convnextv2_nano" = Family::convnext(2, 80, [2, 2, 8, 2]);
    ConvnextV2Tiny "convnextv2_tiny" = Family::convnext(2, 96, [3, 3, 9, 3]);
    ConvnextV2Small "convnextv2_small" = Family::convnext(2, 96, [3, 3, 27, 3]);
    ConvnextV2Base "convnextv2_base" = Family::convnext(2, 128, [3, 3, 27, 3]);
    ConvnextV2Large "convnextv2_large" = Family::convnext(2, 192, [3, 3, 27, 3]);
}

#[derive(Clone, Copy)]
enum Family {
    Resnet(ResnetShape),
    Mobilenet(&'static MobilenetShape),
    Named(NamedSize),
    Backbone,
}

/// What the networks of a family share besides their layers.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct FamilyTraits {
    /// As model cards tag it.
    pub tag: &'static str,
    /// How much longer a multiply-add takes than in a ResNet.
    pub slowness: f64,
    /// `channels` must be a multiple of this.
    pub channel_step: u32,
    pub has_small_stem: bool,
    /// The largest image size of a distillation on CPUs. A step takes about the same time in every family.
    pub distilled_pixels: u32,
    /// The last layer of a classifier in timm, and in torchvision.
    pub timm_classifier: &'static str,
    pub torchvision_classifier: &'static str,
    /// Of torchvision's BatchNorm layers. timm's have [`EPSILON`].
    pub torchvision_epsilon: f64,
}

/// Maps [B, C, H, W] to another such tensor. After [`Layer::AveragePool`], H and W are 1.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Layer {
    Convolution(Convolution),
    /// 3×3 with a stride of 2.
    MaxPool,
    /// Over all positions.
    AveragePool {
        name: String,
    },
    /// activation(branch(x) + shortcut(x)). The branch ends with a convolution without an activation.
    Residual {
        name: String,
        branch: Vec<Layer>,
        shortcut: Option<Convolution>,
        activation: Activation,
    },
    /// x · layers(x), where the layers give one number for each channel: squeeze and excitation.
    Gate {
        name: String,
        layers: Vec<Layer>,
    },
}

/// A convolution that is padded by half its kernel, then a BatchNorm layer or else a bias, then an activation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Convolution {
    pub name: LayerName,
    pub shape: ConvShape,
    pub norm: Option<LayerName>,
    pub activation: Activation,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LayerName {
    /// In timm, and in m2t's checkpoints.
    pub own: String,
    pub torchvision: String,
    /// Whether torchvision has a linear layer in the place of this 1×1 convolution.
    pub is_linear_there: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConvShape {
    pub from: i64,
    pub to: i64,
    /// Side of the kernel.
    pub kernel: i64,
    pub stride: i64,
    /// Equal to `from` in a depthwise convolution.
    pub groups: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activation {
    None,
    Relu,
    /// x · hard sigmoid(x).
    HardSwish,
    /// x/6 + ½, between 0 and 1.
    HardSigmoid,
}

/// A convolution on images of a known size.
pub struct SizedConv {
    pub shape: ConvShape,
    /// Of its output, in pixels.
    pub side: f64,
}

impl Family {
    fn vit(width: u16, depth: u16) -> Self {
        Self::Named(NamedSize::Vit(VitSize { width, depth }))
    }

    fn convnext(version: u8, first_width: u16, depths: [u16; 4]) -> Self {
        Self::Named(NamedSize::Convnext(ConvnextSize {
            first_width,
            depths,
            is_v2: version == 2,
        }))
    }

    fn resnet(block: BlockKind, depths: [usize; 4]) -> Self {
        Self::Resnet(ResnetShape { depths, block })
    }
}

impl Arch {
    /// Returns the ResNets and MobileNets.
    pub fn with_layers() -> impl Iterator<Item = &'static Self> + Clone {
        Self::ALL.iter().filter(|arch| arch.has_layers())
    }

    /// Whether [`Model::layers`] describes it.
    pub fn has_layers(self) -> bool {
        matches!(self.family(), Family::Resnet(_) | Family::Mobilenet(_))
    }

    pub fn named_size(self) -> Option<NamedSize> {
        match self.family() {
            Family::Named(size) => Some(size),
            _ => None,
        }
    }

    /// Returns `None` for a network of another family.
    pub fn resnet(self) -> Option<ResnetShape> {
        match self.family() {
            Family::Resnet(shape) => Some(shape),
            _ => None,
        }
    }

    /// Returns a built-in encoder as values of `--set`.
    pub fn sets(self, channels: impl std::fmt::Display, stem: Stem) -> Vec<String> {
        vec![
            format!("arch={self}"),
            format!("channels={channels}"),
            format!("stem={stem}"),
        ]
    }

    pub fn traits(self) -> FamilyTraits {
        match self.family() {
            Family::Resnet(_) => resnet::TRAITS,
            Family::Mobilenet(_) => mobilenet::TRAITS,
            Family::Named(_) | Family::Backbone => backbone::TRAITS,
        }
    }
}

impl Model {
    /// Returns the encoder's name, for people.
    pub fn name(&self) -> String {
        self.backbone
            .as_ref()
            .map_or_else(|| self.arch.to_string(), |backbone| backbone.name.clone())
    }

    /// Returns the encoder as values of `--set`. A teacher's file has them, so they are a part of its digest.
    pub fn encoder_sets(&self) -> Vec<String> {
        match &self.backbone {
            Some(backbone) => backbone.sets(),
            None => self.arch.sets(self.channels, self.stem),
        }
    }

    /// Fails with a message if the encoder cannot take the size that an option asks for.
    pub fn admit_option(&self, pixels: Option<u32>) -> Result<(), String> {
        self.summary()
            .zip(pixels)
            .map_or(Ok(()), |(summary, pixels)| summary.admit_option(pixels))
    }

    /// Returns the nearest image size that suits the encoder.
    pub fn nearest_size(&self, pixels: u32) -> u32 {
        self.summary()
            .map_or(pixels, |summary| summary.nearest_size(pixels))
    }

    /// Returns `None` for a network that has [layers](Self::layers).
    pub fn summary(&self) -> Option<BackboneSummary> {
        self.backbone
            .as_deref()
            .cloned()
            .or_else(|| Some(self.arch.named_size()?.summary(self.arch.to_string())))
    }

    pub fn has_batch_norm(&self) -> bool {
        self.summary().is_none_or(|summary| summary.n_channels > 0)
    }

    pub fn has_layer_norm(&self) -> bool {
        self.summary().is_some_and(|summary| summary.has_layer_norm)
    }

    /// Returns the backbone if it is a user's module, and not a named network.
    pub fn module(&self) -> Option<&BackboneSummary> {
        self.backbone
            .as_deref()
            .filter(|backbone| backbone.stride.is_none())
    }

    /// Returns a built-in encoder, which maps images [B, 3, H, W] to features [B, d, 1, 1]. A backbone has no such layers.
    pub fn layers(&self) -> Vec<Layer> {
        match self.arch.family() {
            Family::Resnet(shape) => shape.layers(self),
            Family::Mobilenet(shape) => shape.layers(self),
            Family::Named(_) | Family::Backbone => Vec::new(),
        }
    }

    /// Returns the encoder's convolutions in the order of their parameters.
    pub fn convolutions(&self) -> Vec<Convolution> {
        let mut all = Vec::new();
        walk(&self.layers(), 1.0, &mut |convolution, _| {
            all.push(convolution.clone());
        });
        all
    }

    /// Returns them with the side of their output for a view of `pixels`.
    pub fn sized_convolutions(&self, pixels: u32) -> Vec<SizedConv> {
        let mut all = Vec::new();
        walk(
            &self.layers(),
            pixels.into(),
            &mut |&Convolution { shape, .. }, side| {
                all.push(SizedConv { shape, side });
            },
        );
        all
    }

    /// Returns the multiply-adds of the encoder's convolutions for one view with this side.
    pub fn multiply_adds(&self, pixels: u32) -> f64 {
        if let Some(backbone) = self.summary() {
            return backbone.cost(&backbone.multiply_adds, pixels);
        }

        let of = |conv: SizedConv| conv.shape.n_weights() as f64 * conv.side * conv.side;
        self.sized_convolutions(pixels).into_iter().map(of).sum()
    }

    /// Returns the number of values that these convolutions put out.
    pub fn n_activations(&self, pixels: u32) -> f64 {
        if let Some(backbone) = self.summary() {
            return backbone.cost(&backbone.activations, pixels);
        }

        let of = |conv: SizedConv| conv.shape.to as f64 * conv.side * conv.side;
        self.sized_convolutions(pixels).into_iter().map(of).sum()
    }

    /// Returns the multiply-adds of a ResNet that takes as long for such a view.
    pub fn work(&self, pixels: u32) -> f64 {
        if let Some(backbone) = self.summary() {
            return backbone.work(pixels);
        }

        self.arch.traits().slowness * self.multiply_adds(pixels)
    }

    /// Returns d, the number of features.
    pub fn feature_width(&self) -> i64 {
        if let Some(backbone) = self.summary() {
            return backbone.width.into();
        }

        self.convolutions().last().map_or(0, |last| last.shape.to)
    }
}

/// Shows `see` each convolution with the side of its output. Returns the side after all layers.
fn walk(layers: &[Layer], mut side: f64, see: &mut impl FnMut(&Convolution, f64)) -> f64 {
    let after = |convolution: &Convolution, side: f64| (side / convolution.shape.stride as f64).ceil();

    for layer in layers {
        match layer {
            Layer::Convolution(convolution) => {
                side = after(convolution, side);
                see(convolution, side);
            }
            Layer::MaxPool => side = (side / 2.0).ceil(),
            Layer::AveragePool { .. } => side = 1.0,
            Layer::Residual { branch, shortcut, .. } => {
                let before = side;
                side = walk(branch, side, see);
                if let Some(shortcut) = shortcut {
                    see(shortcut, after(shortcut, before));
                }
            }
            Layer::Gate { layers, .. } => {
                walk(layers, side, see);
            }
        }
    }

    side
}

impl ConvShape {
    fn new(from: i64, to: i64, kernel: i64, stride: i64) -> Self {
        Self {
            from,
            to,
            kernel,
            stride,
            groups: 1,
        }
    }

    /// Returns the shape of the weight.
    pub fn sides(self) -> [i64; 4] {
        [self.to, self.from / self.groups, self.kernel, self.kernel]
    }

    pub fn n_weights(self) -> u64 {
        self.sides().iter().product::<i64>().unsigned_abs()
    }
}

impl LayerName {
    fn new(own: String, torchvision: String) -> Self {
        Self {
            own,
            torchvision,
            is_linear_there: false,
        }
    }
}
