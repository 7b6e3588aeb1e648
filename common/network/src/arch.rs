//! The table of the encoders that `arch` names.

use std::sync::OnceLock;

use serde::{Deserialize, Serialize};

use crate::BackboneSummary;
use crate::family::NamedNetwork;
use crate::family::convnext::Convnext;
use crate::family::layers::FamilyTraits;
use crate::family::mobilenet::{self, MobilenetShape};
use crate::family::resnet::{self, BlockKind, ResnetShape};
use crate::family::vit::Vit;

const OF_BACKBONES: FamilyTraits = FamilyTraits {
    tag: "backbone",
    has_small_stem: false,
    ..resnet::TRAITS
};

macro_rules! table_of_networks {
    ($($arch:ident $name:literal $(in timm $timm:literal)? = $blueprint:expr;)*) => {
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

            pub(crate) fn blueprint(self) -> Blueprint {
                match self {
                    $(Self::$arch => $blueprint,)*
                    Self::Backbone => Blueprint::Backbone,
                }
            }
        }
    };
}

table_of_networks! {
    Resnet18 "resnet18" = resnet(BlockKind::Basic, [2, 2, 2, 2]);
    Resnet34 "resnet34" = resnet(BlockKind::Basic, [3, 4, 6, 3]);
    Resnet50 "resnet50" = resnet(BlockKind::Bottleneck, [3, 4, 6, 3]);
    Resnet101 "resnet101" = resnet(BlockKind::Bottleneck, [3, 4, 23, 3]);
    Resnet152 "resnet152" = resnet(BlockKind::Bottleneck, [3, 8, 36, 3]);
    MobilenetV3Large "mobilenet_v3_large" in timm "mobilenetv3_large_100" = Blueprint::Mobilenet(&mobilenet::LARGE);
    MobilenetV3Small "mobilenet_v3_small" in timm "mobilenetv3_small_100" = Blueprint::Mobilenet(&mobilenet::SMALL);
    VitTiny "vit_tiny" in timm "vit_tiny_patch16_224" = Blueprint::Named(|name| Vit::of_size(name, 192, 12));
    VitSmall "vit_small" in timm "vit_small_patch16_224" = Blueprint::Named(|name| Vit::of_size(name, 384, 12));
    VitBase "vit_base" in timm "vit_base_patch16_224" = Blueprint::Named(|name| Vit::of_size(name, 768, 12));
    VitLarge "vit_large" in timm "vit_large_patch16_224" = Blueprint::Named(|name| Vit::of_size(name, 1024, 24));
    ConvnextAtto "convnext_atto" = Blueprint::Named(|name| Convnext::of_size(name, 40, [2, 2, 6, 2]));
    ConvnextFemto "convnext_femto" = Blueprint::Named(|name| Convnext::of_size(name, 48, [2, 2, 6, 2]));
    ConvnextPico "convnext_pico" = Blueprint::Named(|name| Convnext::of_size(name, 64, [2, 2, 6, 2]));
    ConvnextNano "convnext_nano" = Blueprint::Named(|name| Convnext::of_size(name, 80, [2, 2, 8, 2]));
    ConvnextTiny "convnext_tiny" = Blueprint::Named(|name| Convnext::of_size(name, 96, [3, 3, 9, 3]));
    ConvnextSmall "convnext_small" = Blueprint::Named(|name| Convnext::of_size(name, 96, [3, 3, 27, 3]));
    ConvnextBase "convnext_base" = Blueprint::Named(|name| Convnext::of_size(name, 128, [3, 3, 27, 3]));
    ConvnextLarge "convnext_large" = Blueprint::Named(|name| Convnext::of_size(name, 192, [3, 3, 27, 3]));
    ConvnextV2Atto "convnextv2_atto" = Blueprint::Named(|name| Convnext::of_size(name, 40, [2, 2, 6, 2]));
    ConvnextV2Femto "convnextv2_femto" = Blueprint::Named(|name| Convnext::of_size(name, 48, [2, 2, 6, 2]));
    ConvnextV2Pico "convnextv2_pico" = Blueprint::Named(|name| Convnext::of_size(name, 64, [2, 2, 6, 2]));
    ConvnextV2Nano "convnextv2_nano" = Blueprint::Named(|name| Convnext::of_size(name, 80, [2, 2, 8, 2]));
    ConvnextV2Tiny "convnextv2_tiny" = Blueprint::Named(|name| Convnext::of_size(name, 96, [3, 3, 9, 3]));
    ConvnextV2Small "convnextv2_small" = Blueprint::Named(|name| Convnext::of_size(name, 96, [3, 3, 27, 3]));
    ConvnextV2Base "convnextv2_base" = Blueprint::Named(|name| Convnext::of_size(name, 128, [3, 3, 27, 3]));
    ConvnextV2Large "convnextv2_large" = Blueprint::Named(|name| Convnext::of_size(name, 192, [3, 3, 27, 3]));
}

#[derive(Clone, Copy)]
pub(crate) enum Blueprint {
    Resnet(ResnetShape),
    Mobilenet(&'static MobilenetShape),
    /// Takes timm's name.
    Named(fn(&str) -> NamedNetwork),
    Backbone,
}

impl Arch {
    /// Returns the ResNets and MobileNets.
    pub fn with_layers() -> impl Iterator<Item = &'static Self> + Clone {
        let all = Self::ALL.iter();
        all.filter(|arch| !matches!(arch.blueprint(), Blueprint::Named(_)))
    }

    /// Returns `None` for a network of another family.
    pub fn resnet(self) -> Option<ResnetShape> {
        match self.blueprint() {
            Blueprint::Resnet(shape) => Some(shape),
            _ => None,
        }
    }

    pub fn traits(self) -> FamilyTraits {
        match self.blueprint() {
            Blueprint::Resnet(_) => resnet::TRAITS,
            Blueprint::Mobilenet(_) => mobilenet::TRAITS,
            Blueprint::Named(_) | Blueprint::Backbone => OF_BACKBONES,
        }
    }

    /// Whether pretrained weights are of the ViT or ConvNeXt of this name. Those of transformers show that only by their size.
    pub fn describes(self, weights: &BackboneSummary) -> bool {
        let size = |own: &BackboneSummary| (own.width, own.n_parameters, own.stride);
        self.summary().is_some_and(|own| {
            weights.stride.is_some() && (own.name == weights.name || size(own) == size(weights))
        })
    }

    pub(crate) fn named(self) -> Option<NamedNetwork> {
        let Blueprint::Named(of_size) = self.blueprint() else {
            return None;
        };
        Some(of_size(self.timm_name()))
    }

    /// Returns that of a ViT or a ConvNeXt. The rules of a recipe ask often, so each is computed once.
    pub(crate) fn summary(self) -> Option<&'static BackboneSummary> {
        static COMPUTED: [OnceLock<Option<BackboneSummary>>; Arch::ALL.len()] =
            [const { OnceLock::new() }; Arch::ALL.len()];

        let compute = || {
            let network = self.named()?;
            Some(network.measure(&network.definition().ok()?).ok()?.1)
        };
        COMPUTED.get(self as usize)?.get_or_init(compute).as_ref()
    }
}

fn resnet(block: BlockKind, depths: [usize; 4]) -> Blueprint {
    Blueprint::Resnet(ResnetShape { depths, block })
}
