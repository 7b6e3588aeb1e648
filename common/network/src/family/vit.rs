//! Vision transformers: ViT, DINOv2 and DINOv3.
//!
//! Each layout is first translated to the names of transformers 4, and described by a `VitConfig`, which says what no
//! tensor shows. Every tensor of the file must be used, or be known not to matter. An export translates back.

mod config;
mod dinov3;
mod graph;
mod timm;
mod transformers;

use std::collections::BTreeSet;

use safetensors::Dtype;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Family, Library, MOST_BLOCKS, NamedNetwork, StateDict, of_encoder, side_of};
use crate::family::timm_architecture;
use crate::graph::Size;
use crate::graph::builder::Builder;
use crate::graph::resizing::Resizing;
use crate::tensors::source::SourceTensors;
use crate::tensors::{self, NamedBytes};
use config::ModelType;

pub use config::VitConfig;
pub use timm::TimmVit;

const PATCHES: &str = "embeddings.patch_embeddings.projection";
const CLASS_TOKEN: &str = "embeddings.cls_token";
const POSITIONS: &str = "embeddings.position_embeddings";
const REGISTERS: &str = "embeddings.register_tokens";
const LAYER_SCALES: [&str; 2] = ["layer_scale1.lambda1", "layer_scale2.lambda1"];

/// What the `config.json` of a ViT says.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum VitDescription {
    Transformers(Value),
    Timm(TimmVit),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Vit {
    pub config: VitConfig,
    origin: VitDescription,
    patch: u16,
    /// Side of the grid of learnt positions.
    grid: u16,
    n_registers: u16,
    /// Of each block's MLP.
    hidden_widths: Vec<u16>,
    /// The [`kind_of`] each bias and layer scale that it lacks.
    absent: BTreeSet<String>,
}

impl VitDescription {
    /// Returns `None` for another kind of model. The error is the setting that m2t cannot follow.
    fn of(config: &Value) -> Option<Result<Self, String>> {
        Some(match timm_architecture(config) {
            Some(architecture) => TimmVit::of(architecture, config)?.map(Self::Timm),
            None => VitConfig::of(config)?.map(|_| Self::Transformers(of_encoder(config))),
        })
    }
}

impl Family for Vit {
    fn accepts(config: &Value) -> Option<Result<(), String>> {
        Some(VitDescription::of(config)?.map(drop))
    }

    /// A file without a configuration has timm's names.
    fn read(
        config: &Value,
        tensors: SourceTensors,
        heads: Option<u32>,
    ) -> Result<(Self, SourceTensors), String> {
        let mut origin =
            VitDescription::of(config).unwrap_or(Ok(VitDescription::Timm(TimmVit::default())))?;
        if let VitDescription::Timm(vit) = &origin
            && dinov3::is_in(vit, &tensors)
        {
            let (config, tensors) = dinov3::translate(vit, tensors, heads)?;
            return Self::read(&config, tensors, None);
        }

        let (config, tensors) = match &mut origin {
            VitDescription::Timm(vit) => vit.translate(tensors, heads)?,
            VitDescription::Transformers(config) => {
                let config = VitConfig::of(config).ok_or("it has no model_type")??;
                let tensors = transformers::translate(&config, tensors)?;
                (config, tensors)
            }
        };

        let vit = Self {
            origin,
            ..Self::of_tensors(config, &tensors)
        };
        Ok((vit, tensors))
    }

    fn check(&self) -> Result<(), String> {
        self.config
            .clone()
            .checked()
            .map_err(|setting| format!("it has {setting}"))?;
        let has_blocks = (1..=MOST_BLOCKS).contains(&self.hidden_widths.len());
        if !has_blocks
            || !(1..=4096).contains(&self.patch)
            || self.width() > 1 << 14
            || self.n_registers > 1024
        {
            return Err("its patches, width, registers or depth are out of bounds".to_owned());
        }
        Ok(())
    }

    fn stride(&self) -> u32 {
        self.patch.into()
    }

    fn build(&self, size: Size) -> Builder {
        graph::build(self, size, None)
    }

    fn build_with_map(&self, size: Size) -> Builder {
        graph::build_with_map(self, size)
    }

    fn library(&self, pixels: Option<u32>) -> Library {
        let resized = pixels.filter(|pixels| self.exports_resized(*pixels));
        let learnt_pixels = resized.unwrap_or(u32::from(self.grid) * self.stride());
        match &self.origin {
            VitDescription::Timm(origin) => origin.library(self, learnt_pixels),
            VitDescription::Transformers(config) => {
                transformers::library(self, of_encoder(config), learnt_pixels)
            }
        }
    }

    fn to_library(&self, mut tensors: StateDict, pixels: Option<u32>) -> StateDict {
        let width = self.config.width();
        if let Some(grid) = pixels.and_then(|pixels| self.resized_grid(pixels))
            && let Some(mut positions) = tensors.get(POSITIONS).and_then(tensors::floats)
        {
            let of_patches = positions.split_off(width);
            positions.extend(self.config.resizing().apply(&of_patches, width, grid));
            tensors.insert(POSITIONS.to_owned(), self.tokens(&positions));
        }

        match &self.origin {
            VitDescription::Timm(origin) => origin.translate_back(self, tensors),
            VitDescription::Transformers(_) => transformers::translate_back(self, tensors),
        }
    }
}

impl Vit {
    /// `tensors` are translated.
    pub fn of_tensors(config: VitConfig, tensors: &SourceTensors) -> Self {
        let [_, _, hidden, output] = config.names_in_block();
        let kinds = BTreeSet::from_iter(tensors.keys().map(|name| kind_of(name)));
        // Some libraries leave it to the file which parts a network has. What one block has, all must have.
        let has = |kind: &str, is_usual: bool| match config.model_type {
            ModelType::Dinov3Vit if LAYER_SCALES.contains(&kind) => true,
            ModelType::Dinov3Vit | ModelType::Timm => kinds.contains(kind),
            _ => is_usual,
        };

        let mut optional =
            Vec::from(LAYER_SCALES.map(|scale| (scale.to_owned(), config.model_type != ModelType::Vit)));
        for layer in [PATCHES, "attention.output.dense", hidden, output] {
            optional.push((format!("{layer}.bias"), true));
        }
        for role in ["query", "key", "value"] {
            optional.push((
                format!("attention.attention.{role}.bias"),
                config.qkv_bias != Some(false),
            ));
        }
        optional.retain(|(kind, is_usual)| !has(kind, *is_usual));

        let has_registers = has(REGISTERS, config.model_type == ModelType::Dinov2WithRegisters);
        let n_registers = tensors
            .get(REGISTERS)
            .map_or(1, |registers| registers.side(1) as u16);
        let blocks = (0..config.n_blocks()).take(MOST_BLOCKS);
        Self {
            patch: side_of(tensors, &format!("{PATCHES}.weight"), 2),
            grid: (side_of(tensors, POSITIONS, 1) - 1).isqrt().max(1),
            n_registers: if has_registers { n_registers } else { 0 },
            hidden_widths: blocks
                .map(|block| side_of(tensors, &format!("encoder.layer.{block}.{output}.weight"), 1))
                .collect(),
            absent: optional.into_iter().map(|(kind, _)| kind).collect(),
            origin: VitDescription::Timm(TimmVit::default()),
            config,
        }
    }

    /// Returns timm's ViT for 224 pixels in patches of 16.
    pub(crate) fn of_size(architecture: &str, width: u16, depth: u16) -> NamedNetwork {
        NamedNetwork::Vit(Box::new(Self {
            config: VitConfig {
                model_type: ModelType::Timm,
                hidden_size: Some(width.into()),
                num_hidden_layers: Some(depth.into()),
                num_attention_heads: Some((width / 64).into()),
                m2t_resizing: Some(Resizing::Antialiased),
                ..VitConfig::default()
            },
            origin: VitDescription::Timm(TimmVit::named(architecture)),
            patch: 16,
            grid: 14,
            n_registers: 0,
            hidden_widths: vec![4 * width; depth.into()],
            absent: LAYER_SCALES.map(str::to_owned).into(),
        }))
    }

    pub(crate) fn build_of_patches(&self, pixels: u32, n_kept: i64) -> Builder {
        graph::build(self, Size::square(pixels), Some(n_kept))
    }

    /// Returns the side of the grid of positions in an export for this size, unless that is the learnt one.
    pub fn resized_grid(&self, pixels: u32) -> Option<i64> {
        let grid = i64::from(pixels / self.stride());
        (self.exports_resized(pixels) && grid != i64::from(self.grid)).then_some(grid)
    }

    /// Whether the `config.json` of its file states its number of heads.
    pub fn has_heads_of(&self, config: &Value) -> bool {
        match VitDescription::of(config) {
            Some(Ok(VitDescription::Timm(vit))) => vit.stated_heads(self.config.width()).is_some(),
            other => other.is_some(),
        }
    }

    fn width(&self) -> i64 {
        self.config.width() as i64
    }

    fn has(&self, name: &str) -> bool {
        !self.absent.contains(kind_of(name))
    }

    /// Whether an export needs positions for this size, because its library would not resize them as the graph does.
    fn exports_resized(&self, pixels: u32) -> bool {
        match self.config.model_type {
            ModelType::Vit => true,
            ModelType::Timm => {
                self.config.resizing() != Resizing::Antialiased || !pixels.is_multiple_of(self.stride())
            }
            _ => false,
        }
    }

    /// Returns [1, n, D] in float32.
    fn tokens(&self, values: &[f64]) -> NamedBytes {
        let width = self.config.width();
        NamedBytes {
            dtype: Dtype::F32,
            shape: vec![1, values.len() / width, width],
            bytes: values
                .iter()
                .flat_map(|value| (*value as f32).to_le_bytes())
                .collect(),
        }
    }
}

/// Returns the name without its block.
fn kind_of(name: &str) -> &str {
    let in_block = name
        .strip_prefix("encoder.layer.")
        .and_then(|rest| rest.split_once('.'));
    in_block.map_or(name, |(_, kind)| kind)
}

/// Replaces the first of each pair by the second.
fn replaced(name: &str, pairs: &[[&str; 2]]) -> String {
    pairs
        .iter()
        .fold(name.to_owned(), |name, [from, to]| name.replace(from, to))
}
