//! The keys by which a recipe names its networks, and what a recipe needs to know of them.

use serde::{Deserialize, Serialize};

use crate::BackboneSummary;
use crate::arch::{Arch, Blueprint};
use crate::family::layers::{self, Convolution, Layer, Stem};
use crate::graph::{Size, cost};
use crate::summary::LAST_STAGES;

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
    /// 2 or 3.
    pub projector_layers: u32,
    #[serde(default)]
    pub projector_kind: ProjectorKind,
    /// Present if `arch` is [`Arch::Backbone`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backbone: Option<Box<BackboneSummary>>,
}

/// What follows the linear layers of a projector, by the method that is known for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ProjectorKind {
    /// BatchNorm and ReLU after each hidden layer.
    #[default]
    Byol,
    /// The same, and BatchNorm after the last layer.
    Simclr,
    /// GELU after each hidden layer, and no BatchNorm.
    Dino,
}

impl Model {
    /// Returns a built-in encoder without heads.
    pub fn of_encoder(arch: Arch, channels: u32, stem: Stem) -> Self {
        Self {
            arch,
            channels,
            stem,
            hidden_dim: 0,
            low_dim: 0,
            projector_layers: 2,
            projector_kind: ProjectorKind::Byol,
            backbone: None,
        }
    }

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
            None => vec![
                format!("arch={}", self.arch),
                format!("channels={}", self.channels),
                format!("stem={}", self.stem),
            ],
        }
    }

    /// Like [`Self::encoder_sets`], with the heads that it has.
    pub fn sets(&self) -> Vec<String> {
        let widths = [("hidden_dim", self.hidden_dim), ("low_dim", self.low_dim)];
        let present = widths.into_iter().filter(|(_, width)| *width > 0);

        let mut sets = self.encoder_sets();
        sets.extend(present.map(|(key, width)| format!("{key}={width}")));
        if self.hidden_dim > 0 {
            sets.push(format!("projector_layers={}", self.projector_layers));
            sets.push(format!(
                "projector_kind={}",
                serde_json::json!(self.projector_kind)
            ));
        }
        sets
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
        if let Some(stated) = &self.backbone {
            return Some(BackboneSummary::clone(stated));
        }
        Some(BackboneSummary {
            name: self.arch.to_string(),
            ..self.arch.summary()?.clone()
        })
    }

    /// See [`BackboneSummary::feature_map`].
    pub fn feature_map(&self) -> Option<String> {
        self.summary()
            .map_or(Some(LAST_STAGES.to_owned()), |summary| summary.feature_map())
    }

    /// Whether the features are a class token, and the feature map its patch tokens.
    pub fn is_vit(&self) -> bool {
        self.summary().is_some_and(|summary| summary.is_vit())
    }

    /// Whether stochastic depth has an effect.
    pub fn can_drop_branches(&self) -> bool {
        !self.has_batch_norm() && self.module().is_none()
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
        match self.arch.blueprint() {
            Blueprint::Resnet(shape) => shape.layers(self.channels, self.stem),
            Blueprint::Mobilenet(shape) => shape.layers(self.channels),
            Blueprint::Named(_) | Blueprint::Backbone => Vec::new(),
        }
    }

    /// Returns the encoder's convolutions in the order of their parameters.
    pub fn convolutions(&self) -> Vec<Convolution> {
        layers::convolutions(&self.layers())
    }

    /// Returns the multiply-adds of the encoder for one view with this side.
    pub fn multiply_adds(&self, pixels: u32) -> f64 {
        match self.summary() {
            Some(backbone) => backbone.cost(&backbone.multiply_adds, pixels),
            None => layers::graph(&self.layers(), Size::square(pixels))
                .map_or(0.0, |graph| cost::multiply_adds(&graph) as f64),
        }
    }

    /// Returns half of the values that a backward pass keeps of such a view.
    pub fn n_activations(&self, pixels: u32) -> f64 {
        match self.summary() {
            Some(backbone) => backbone.cost(&backbone.activations, pixels),
            None => layers::graph(&self.layers(), Size::square(pixels))
                .map_or(0.0, |graph| cost::n_convolved(&graph) as f64),
        }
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
