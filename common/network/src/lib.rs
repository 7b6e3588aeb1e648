//! Every network that m2t computes. Nothing here reads a file or needs libtorch.
//!
//! A [`Network`] is an encoder: a [graph] for each image size, and the [layout] of its parameters. It belongs to a [family] that m2t
//! builds itself, or is a user's [module]. A recipe names its network by a [`Model`].

mod arch;
pub mod family;
pub mod graph;
pub mod heads;
pub mod layout;
mod model;
pub mod module;
mod network;
mod summary;
pub mod tensors;

pub use arch::Arch;
pub use family::layers::{
    Activation, ConvShape, Convolution, FamilyTraits, Layer, LayerName, PUBLISHED_CHANNELS, Stem,
};
pub use family::resnet::{BlockKind, ResnetShape};
pub use layout::{EPSILON, PREFIX};
pub use model::{Model, ProjectorKind};
pub use module::BackboneError;
pub use network::{DEFINITION, Network};
pub use summary::BackboneSummary;
