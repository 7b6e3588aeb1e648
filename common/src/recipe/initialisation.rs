//! How an encoder without pretrained weights is initialised.

use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum InitialFilters {
    /// Kaiming's initialisation, as published.
    #[default]
    Random,
    /// The lowest frequencies of the discrete cosine transform, in brightness and two colour differences.
    Cosine,
}

impl InitialFilters {
    /// Stored recipes leave this value out, so that the digests of earlier recipes stay the same.
    pub(super) fn is_random(&self) -> bool {
        *self == Self::Random
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum InitialBlocks {
    /// Each adds a random function to its shortcut. As published.
    #[default]
    Random,
    /// Those that keep the size of their input pass it on unchanged: their last BatchNorm has the weight 0. The encoder
    /// begins as a shallow one, which learns sooner. The other blocks stay random, because their shortcuts alone would
    /// drop three positions of four.
    Identity,
    /// As `Identity`, and the downsampling blocks of ResNet-18 and ResNet-34 pass on a blurred copy of their input.
    Dirac,
}

impl InitialBlocks {
    /// Stored recipes leave this value out, so that the digests of earlier recipes stay the same.
    pub(super) fn is_random(&self) -> bool {
        *self == Self::Random
    }
}
