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

pub use arch::{Arch, FamilyTraits};
pub use family::layers::{Activation, ConvShape, Convolution, Layer, LayerName};
pub use family::resnet::{BlockKind, ResnetShape};
pub use model::{Model, PUBLISHED_CHANNELS, Stem};
pub use network::{BackboneError, DEFINITION, Network, PREFIX};
pub use summary::BackboneSummary;

/// Of the BatchNorm layers in the heads and the built-in networks.
pub const EPSILON: f64 = 1e-5;
