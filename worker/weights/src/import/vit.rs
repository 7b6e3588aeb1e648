//! Reads a vision transformer: ViT, DINOv2 or DINOv3.
//!
//! Each layout is first translated to the names of transformers 4, and described by a `VitConfig`, which says what no
//! tensor shows. Every tensor of the file must be used, or be known not to matter.

mod config;
mod timm;
mod transformers;

use std::collections::BTreeSet;

use m2t_common::some_of;
use serde::{Deserialize, Serialize};

use super::tensors::SourceTensors;
use crate::snapshot::NamedBytes;
use config::Family;
pub(super) use config::VitConfig;
pub(super) use timm::TimmVit;

const PATCHES: &str = "embeddings.patch_embeddings.projection";
const CLASS_TOKEN: &str = "embeddings.cls_token";
const POSITIONS: &str = "embeddings.position_embeddings";
const REGISTERS: &str = "embeddings.register_tokens";

/// What the `config.json` of a ViT says.
#[derive(Clone, Debug)]
pub(super) enum VitDescription {
    Transformers(VitConfig),
    Timm(TimmVit),
}

/// A ViT with tensors of type `T`. D is its width.
#[derive(Debug)]
pub struct Vit<T> {
    pub n_heads: u32,
    pub epsilon: f64,
    pub activation: Activation,
    /// A convolution whose stride is its side: [D, 3, P, P].
    pub patches: Layer<T>,
    /// [1, 1, D].
    pub class_token: T,
    /// [1, R, D].
    pub registers: Option<T>,
    pub positions: Positions<T>,
    pub blocks: Vec<Block<T>>,
    pub norm: Layer<T>,
}

/// Of the MLP's first layer; with a gate, of the first half of its outputs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activation {
    Gelu,
    Silu,
}

#[derive(Debug)]
pub enum Positions<T> {
    /// [1, 1 + G², D], added to the class token and to a grid of patches.
    Learnt(T, Resizing),
    /// Queries and keys of the patches are rotated, with frequencies that are powers of this base.
    Rotary(f64),
}

/// How learnt positions are resized to another grid. All three are bicubic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Resizing {
    Plain,
    Antialiased,
    /// As if the grid were larger by a tenth of a patch, as in DINOv2's own code.
    Offset,
}

#[derive(Debug)]
pub struct Block<T> {
    pub attention: Branch<T>,
    /// Query, key and value.
    pub projections: [Layer<T>; 3],
    pub mlp: Branch<T>,
    /// The first layer of the MLP. With a gate, it has twice the outputs that the second one takes.
    pub hidden: Layer<T>,
    pub is_gated: bool,
}

/// What a residual branch begins and ends with.
#[derive(Debug)]
pub struct Branch<T> {
    pub norm: Layer<T>,
    pub output: Layer<T>,
    /// A factor for each channel.
    pub scale: Option<T>,
}

#[derive(Debug)]
pub struct Layer<T> {
    pub weight: T,
    pub bias: Option<T>,
}

/// Takes tensors out of a file.
struct Reader<'a, F> {
    config: &'a VitConfig,
    tensors: SourceTensors,
    /// The [`kind_of`] each tensor. What one block has, all must have.
    kinds: BTreeSet<String>,
    make: F,
}

impl VitDescription {
    /// Returns the network, and its tensors under their names in transformers 4. The error is a clause about the file.
    pub(super) fn translate(
        &self,
        tensors: SourceTensors,
        heads: Option<u32>,
    ) -> Result<(VitConfig, SourceTensors), String> {
        match self {
            Self::Transformers(config) => Ok((config.clone(), transformers::translate(config, tensors)?)),
            Self::Timm(vit) => vit.translate(tensors, heads),
        }
    }
}

impl VitConfig {
    /// `make` gets each of the translated `tensors` in float32. The error is a clause about the file.
    pub(super) fn read<T>(
        &self,
        tensors: SourceTensors,
        make: impl FnMut(NamedBytes) -> T,
    ) -> Result<Vit<T>, String> {
        let mut reader = Reader {
            config: self,
            kinds: tensors.keys().map(|name| kind_of(name).to_owned()).collect(),
            tensors,
            make,
        };
        let vit = reader.vit()?;
        if !reader.tensors.is_empty() {
            let names = some_of(reader.tensors.keys());
            return Err(format!("it has tensors that the network does not know: {names}"));
        }
        Ok(vit)
    }
}

impl<T, F: FnMut(NamedBytes) -> T> Reader<'_, F> {
    fn vit(&mut self) -> Result<Vit<T>, String> {
        let config = self.config;
        let width = config.width();
        let patch = self.side(&format!("{PATCHES}.weight"), 2).max(1);
        if let n_channels @ (1 | 2 | 4..) = self.side(&format!("{PATCHES}.weight"), 1) {
            return Err(format!(
                "its images have {}, not red, green and blue",
                m2t_common::counted(n_channels as u64, "channel")
            ));
        }

        let grid = self.side(POSITIONS, 1).saturating_sub(1).isqrt().max(1);
        let has_registers = config.model_type == Family::Dinov2WithRegisters;
        let n_registers = self.side(REGISTERS, 1);

        Ok(Vit {
            n_heads: config.n_heads(),
            epsilon: config.epsilon(),
            activation: config.activation(),
            patches: self.layer(PATCHES, &[width, 3, patch, patch], true)?,
            class_token: self.tensor(CLASS_TOKEN, &[1, 1, width])?,
            registers: self.optional(REGISTERS, &[1, n_registers, width], has_registers)?,
            positions: match config.rotary_base() {
                Some(base) => Positions::Rotary(base),
                None => Positions::Learnt(
                    self.tensor(POSITIONS, &[1, 1 + grid * grid, width])?,
                    config.resizing(),
                ),
            },
            blocks: (0..config.n_blocks())
                .map(|number| self.block(&format!("encoder.layer.{number}")))
                .collect::<Result<_, _>>()?,
            norm: self.layer("layernorm", &[width], true)?,
        })
    }

    fn block(&mut self, block: &str) -> Result<Block<T>, String> {
        let width = self.config.width();
        let is_gated = self.config.is_gated();
        let names = match self.config.model_type {
            Family::Vit => [
                "layernorm_before",
                "layernorm_after",
                "intermediate.dense",
                "output.dense",
            ],
            _ if is_gated => ["norm1", "norm2", "mlp.weights_in", "mlp.weights_out"],
            _ => ["norm1", "norm2", "mlp.fc1", "mlp.fc2"],
        };

        let [first_norm, second_norm, hidden, output] = names.map(|name| format!("{block}.{name}"));
        let n_hidden = self.side(&format!("{output}.weight"), 1).max(1);
        let has_bias = self.config.qkv_bias != Some(false);
        let mut projection = |name| {
            let name = format!("{block}.attention.attention.{name}");
            self.layer(&name, &[width, width], has_bias)
        };
        let projections = [projection("query")?, projection("key")?, projection("value")?];

        Ok(Block {
            projections,
            attention: Branch {
                norm: self.layer(&first_norm, &[width], true)?,
                output: self.layer(&format!("{block}.attention.output.dense"), &[width, width], true)?,
                scale: self.scale(&format!("{block}.layer_scale1.lambda1"))?,
            },
            hidden: self.layer(&hidden, &[n_hidden * (1 + usize::from(is_gated)), width], true)?,
            mlp: Branch {
                norm: self.layer(&second_norm, &[width], true)?,
                output: self.layer(&output, &[width, n_hidden], true)?,
                scale: self.scale(&format!("{block}.layer_scale2.lambda1"))?,
            },
            is_gated,
        })
    }

    fn scale(&mut self, name: &str) -> Result<Option<T>, String> {
        let has_scales = self.config.model_type != Family::Vit;
        let width = self.config.width();
        self.optional(name, &[width], has_scales)
    }

    fn layer(&mut self, name: &str, shape: &[usize], has_bias: bool) -> Result<Layer<T>, String> {
        Ok(Layer {
            weight: self.tensor(&format!("{name}.weight"), shape)?,
            bias: self.optional(&format!("{name}.bias"), &shape[..1], has_bias)?,
        })
    }

    /// Takes a tensor if the network has it, which is as `expected` unless its family leaves that to the file.
    fn optional(&mut self, name: &str, shape: &[usize], expected: bool) -> Result<Option<T>, String> {
        let is_open = match self.config.model_type {
            Family::Timm => true,
            Family::Dinov3Vit => !name.ends_with("lambda1"),
            _ => false,
        };
        let exists = match is_open && !name.contains("norm") {
            true => self.kinds.contains(kind_of(name)),
            false => expected,
        };

        if !exists {
            return Ok(None);
        }
        self.tensor(name, shape).map(Some)
    }

    /// Returns 0 if there is no such side. [`Self::tensor`] then refuses the tensor.
    fn side(&self, name: &str, dimension: usize) -> usize {
        self.tensors.get(name).map_or(0, |tensor| tensor.side(dimension))
    }

    fn tensor(&mut self, name: &str, shape: &[usize]) -> Result<T, String> {
        let found = self
            .tensors
            .remove(name)
            .ok_or_else(|| format!("it has no {name}"))?;
        if found.shape != shape {
            return Err(format!("{name} has the shape {:?}, not {shape:?}", found.shape));
        }

        let tensor = found
            .floats()
            .map_err(|error| format!("{name} cannot be read, because {error}"))?;
        let (values, _) = tensor.bytes.as_chunks();
        if !values.iter().all(|bytes| f32::from_le_bytes(*bytes).is_finite()) {
            return Err(format!("{name} has values that are not finite"));
        }
        Ok((self.make)(tensor))
    }
}

/// Returns the name without its block.
fn kind_of(name: &str) -> &str {
    let in_block = name
        .strip_prefix("encoder.layer.")
        .and_then(|rest| rest.split_once('.'));
    in_block.map_or(name, |(_, kind)| kind)
}
