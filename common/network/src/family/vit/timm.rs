//! Translates ViTs in the layout of timm, which DINO and DINOv2 have in their own code, too.
//!
//! timm names hundreds of variants, and many have the tensors of a plain ViT. So only known names are accepted.

use itertools::Itertools;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::config::{ModelType, VitConfig};
use super::{
    CLASS_TOKEN, LAYER_SCALES, Library, PATCHES, POSITIONS, REGISTERS, Resizing, StateDict, Vit, replaced,
};
use crate::family::{require_known_arguments, require_square};
use crate::tensors::floats;
use crate::tensors::source::{SourceTensor, SourceTensors, take_prefix};

/// Name, width and heads.
const SIZES: [(&str, u64, u64); 7] = [
    ("tiny", 192, 3),
    ("small", 384, 6),
    ("base", 768, 12),
    ("large", 1024, 16),
    ("huge", 1280, 16),
    ("giant", 1408, 16),
    ("gigantic", 1664, 16),
];
const GIANT_DINOV2: (&str, u64, u64) = ("giant", 1536, 24);
/// The same for DINOv3.
const SIZES_OF_DINOV3: [(&str, u64, u64); 7] = [
    ("tiny", 192, 3),
    ("small", 384, 6),
    ("small_plus", 384, 6),
    ("base", 768, 12),
    ("large", 1024, 16),
    ("huge_plus", 1280, 20),
    ("7b", 4096, 32),
];
/// What may follow `vit_small_patch16` in a name.
const VARIANTS: [&str; 5] = ["224", "384", "224_miil", "dinov2", "reg4_dinov2"];
/// Arguments that leave the features as they are, that show in the shapes, or that are read here.
const KNOWN_ARGUMENTS: [&str; 15] = [
    "depth",
    "dynamic_img_size",
    "embed_dim",
    "img_size",
    "in_chans",
    "init_values",
    "mlp_ratio",
    "no_embed_class",
    "num_classes",
    "num_heads",
    "patch_size",
    "pretrained",
    "proj_bias",
    "qkv_bias",
    "reg_tokens",
];
/// Beginnings of the names of tensors that the class token does not depend on.
const UNUSED: [&str; 5] = ["decoder_", "dino_head.", "head.", "ibot_head.", "mask_token"];
/// Channels of a head in all published models of DINO and DINOv2, and in timm's up to the large ones.
const HEAD_WIDTH: usize = 64;
/// Parts of the graph's names, and timm's.
const NAMES: [[&str; 2]; 12] = [
    [CLASS_TOKEN, "cls_token"],
    [POSITIONS, "pos_embed"],
    [REGISTERS, "reg_token"],
    [PATCHES, "patch_embed.proj"],
    ["layernorm", "norm"],
    ["encoder.layer", "blocks"],
    ["attention.attention.query", "attn.qkv"],
    ["attention.output.dense", "attn.proj"],
    [LAYER_SCALES[0], "ls1.gamma"],
    [LAYER_SCALES[1], "ls2.gamma"],
    ["weights_in", "fc1"],
    ["weights_out", "fc2"],
];

/// What timm's `config.json` says; the default is that of a file without one.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct TimmVit {
    pub(super) architecture: Option<String>,
    /// Width and number of heads.
    size: Option<(u64, u64)>,
    /// Whether the class token and the registers have positions.
    embeds_class: Option<bool>,
}

impl TimmVit {
    /// Returns `None` for another kind of model. The error is the setting that m2t cannot follow.
    pub fn of(architecture: &str, config: &Value) -> Option<Result<Self, String>> {
        if let Some(size) = size_of_dinov3(architecture) {
            let arguments = &config["model_args"];
            return Some(check_arguments_of_dinov3(config).map(|()| Self {
                size: Some(stated_size(arguments, size)),
                ..Self::named(architecture)
            }));
        }

        let (family, size, patch, variant) = architecture.splitn(4, '_').collect_tuple()?;
        if !["vit", "deit", "deit3"].contains(&family)
            || !patch.starts_with("patch")
            || !VARIANTS.contains(&variant)
        {
            return None;
        }

        let of_dinov2 = variant.ends_with("dinov2").then_some(GIANT_DINOV2);
        let (_, width, heads) = of_dinov2.into_iter().chain(SIZES).find(|known| known.0 == size)?;
        let arguments = &config["model_args"];
        let has_no_class = family == "deit3" || variant.starts_with("reg4");
        Some(check_arguments(config).map(|()| Self {
            architecture: Some(architecture.to_owned()),
            size: Some(stated_size(arguments, (width, heads))),
            embeds_class: Some(!arguments["no_embed_class"].as_bool().unwrap_or(has_no_class)),
        }))
    }

    pub(super) fn named(architecture: &str) -> Self {
        Self {
            architecture: Some(architecture.to_owned()),
            ..Self::default()
        }
    }

    /// Returns the prefixes below which `tensors` have such a network.
    pub fn prefixes(tensors: &SourceTensors) -> impl Iterator<Item = &str> {
        let prefixes = tensors
            .keys()
            .filter_map(|name| name.strip_suffix("patch_embed.proj.weight"));
        prefixes.filter(|prefix| tensors.contains_key(&format!("{prefix}cls_token")))
    }

    /// Whether the tensors are those of DINOv2's own code, whose heads are known.
    pub fn is_dinov2(tensors: &SourceTensors) -> bool {
        tensors.contains_key("mask_token") && tensors.keys().any(|name| name.ends_with("ls1.gamma"))
    }

    /// Returns the number of heads that the configuration states for a network of this width.
    pub(super) fn stated_heads(&self, width: usize) -> Option<u32> {
        let (_, heads) = self.size.filter(|(stated, _)| *stated == width as u64)?;
        Some(u32::try_from(heads).unwrap_or(0))
    }

    pub(super) fn n_heads(&self, width: usize, given: Option<u32>) -> Result<u32, String> {
        let usual = width
            .is_multiple_of(HEAD_WIDTH)
            .then_some((width / HEAD_WIDTH) as u32);
        given.or(self.stated_heads(width)).or(usual).ok_or_else(|| {
            format!("its width of {width} does not tell its attention heads, so add #heads=N to its name")
        })
    }

    /// Some configurations name a plain architecture and leave its arguments to their card, so the shapes overrule them.
    pub(super) fn translate(
        &mut self,
        mut tensors: SourceTensors,
        heads: Option<u32>,
    ) -> Result<(VitConfig, SourceTensors), String> {
        // transformers wraps models of timm.
        let inner = take_prefix(&mut tensors, "timm_model.");
        tensors.extend(inner);
        let has_offset =
            self.size.is_none() && Self::is_dinov2(&tensors) && !tensors.contains_key("register_tokens");
        tensors.retain(|name, _| !UNUSED.iter().any(|unused| name.starts_with(unused)));

        if tensors.contains_key("fc_norm.weight") {
            return Err("it has fc_norm, so it averages its patches like a fine-tuned MAE, but m2t takes the class token".to_owned());
        }
        let width = tensors.get("cls_token").ok_or("it has no cls_token")?.side(2);
        let n_heads = self.n_heads(width, heads)?;

        let grid = self.align_positions(&mut tensors)?;
        let patches = tensors.get("patch_embed.proj.weight");
        let learnt_pixels = grid * patches.map_or(0, |own| own.side(2));
        let side = |end: &str, dimension| {
            let found = tensors.iter().find(|(name, _)| name.ends_with(end));
            found.map(|(_, own)| own.side(dimension))
        };
        let is_gated =
            side("mlp.w12.weight", 0).is_some() || side("mlp.fc1.weight", 0) != side("mlp.fc2.weight", 1);
        let n_blocks = tensors
            .keys()
            .filter(|name| name.ends_with("attn.qkv.weight"))
            .count();

        let config = VitConfig {
            model_type: ModelType::Timm,
            hidden_size: u32::try_from(width).ok(),
            num_hidden_layers: u32::try_from(n_blocks).ok(),
            num_attention_heads: Some(n_heads),
            use_swiglu_ffn: Some(is_gated),
            image_size: Some(learnt_pixels.into()),
            m2t_resizing: Some(if has_offset {
                Resizing::Offset
            } else {
                Resizing::Antialiased
            }),
            ..VitConfig::default()
        };
        let config = config.checked().map_err(|setting| format!("it has {setting}"))?;

        let named = tensors
            .into_iter()
            .flat_map(|(name, tensor)| renamed(&name, tensor, is_gated));
        Ok((config, named.collect()))
    }

    pub(super) fn library(&self, vit: &Vit, learnt_pixels: u32) -> Library {
        let is_gated = vit.config.is_gated();
        // No argument in JSON gives a ViT a gate.
        let architecture = match self.architecture.as_deref() {
            Some(stated) if !is_gated || (stated.contains("giant") && stated.ends_with("dinov2")) => stated,
            _ if is_gated => "vit_giant_patch14_dinov2",
            _ => "vit_base_patch16_224",
        };

        // timm rounds the product of width and ratio down.
        let hidden_width = i64::from(vit.hidden_widths[0]) << u8::from(is_gated);
        let margin = if hidden_width % vit.width() == 0 { 0.0 } else { 0.5 };
        let arguments = json!({
            "img_size": learnt_pixels,
            "dynamic_img_size": learnt_pixels.is_multiple_of(vit.patch.into()),
            "patch_size": vit.patch,
            "embed_dim": vit.width(),
            "depth": vit.hidden_widths.len(),
            "num_heads": vit.config.n_heads(),
            "mlp_ratio": (hidden_width as f64 + margin) / vit.width() as f64,
            "reg_tokens": vit.n_registers,
            "no_embed_class": self.embeds_class == Some(false),
            "qkv_bias": vit.has("attention.attention.query.bias"),
            "proj_bias": vit.has("attention.output.dense.bias"),
            "init_values": if vit.has(LAYER_SCALES[0]) { 1e-5 } else { 0.0 },
        });

        Library::Timm {
            config: json!({ "architecture": architecture, "model_args": arguments }),
            first_conv: "patch_embed.proj",
            classifier: "head",
        }
    }

    pub(super) fn translate_back(&self, vit: &Vit, mut tensors: StateDict) -> StateDict {
        let width = vit.config.width();
        if let [Some(mut positions), Some(token)] =
            [POSITIONS, CLASS_TOKEN].map(|name| tensors.get(name).and_then(floats))
        {
            if self.embeds_class == Some(false) {
                let sum = positions
                    .drain(..width)
                    .zip(token)
                    .map(|(position, token)| position + token);
                tensors.insert(CLASS_TOKEN.to_owned(), vit.tokens(&sum.collect_vec()));
            } else {
                positions.splice(width..width, vec![0.0; width * usize::from(vit.n_registers)]);
            }
            tensors.insert(POSITIONS.to_owned(), vit.tokens(&positions));
        }

        let queries = tensors
            .extract_if(.., |name, _| name.contains("query"))
            .collect_vec();
        for (name, mut joined) in queries {
            for part in ["key", "value"]
                .map(|role| tensors.remove(&name.replace("query", role)))
                .into_iter()
                .flatten()
            {
                joined.shape[0] += part.shape[0];
                joined.bytes.extend(part.bytes);
            }
            tensors.insert(name, joined);
        }

        tensors
            .into_iter()
            .map(|(name, tensor)| (replaced(&name, &NAMES), tensor))
            .collect()
    }

    /// Gives the class token a position, and adds those of the registers to them. Returns the side of the grid.
    fn align_positions(&mut self, tensors: &mut SourceTensors) -> Result<usize, String> {
        let all = tensors.remove("pos_embed").ok_or("it has no pos_embed")?;
        let n_registers = tensors.get("reg_token").map_or(0, |registers| registers.side(1));
        let &[1, n_all, width] = &all.shape[..] else {
            return Err(format!("pos_embed has the shape {:?}", all.shape));
        };

        let is_square = |n: usize| n.isqrt().pow(2) == n;
        let fits = |embeds_class: bool| {
            let n_first = if embeds_class { 1 + n_registers } else { 0 };
            n_all.checked_sub(n_first).is_some_and(is_square)
        };
        // DINOv2's own registers have another name, and no positions.
        let is_of_dinov2 = tensors.contains_key("register_tokens");
        if let Some(stated) = self.embeds_class.filter(|stated| !is_of_dinov2 && !fits(*stated)) {
            self.embeds_class = Some(!stated);
        }

        let embeds_class = is_of_dinov2 || self.embeds_class.unwrap_or(!is_square(n_all));
        let n_first = if embeds_class { 1 + n_registers } else { 0 };
        let n_patches = n_all.checked_sub(n_first).filter(|n| is_square(*n));
        let n_patches = n_patches.ok_or_else(|| format!("its {n_all} positions are no square grid"))?;

        let mut of_class = all.part(1, 0..n_all.min(1));
        if !embeds_class {
            // What this position learns belongs to the class token.
            let zeros =
                SourceTensor::computed(vec![1, 1, width], move || Ok(vec![0; size_of::<f32>() * width]));
            of_class = zeros.in_place_of(&tensors["cls_token"]);
        }
        if let Some(registers) = tensors.get_mut("reg_token").filter(|_| embeds_class) {
            *registers = sum(registers.clone(), all.part(1, 1..n_first))
                .ok_or("reg_token has another width than pos_embed")?;
        }
        if let Some(joined) = of_class.joined(&all.part(1, n_first..n_all), 1) {
            tensors.insert("pos_embed".to_owned(), joined);
        }
        Ok(n_patches.isqrt())
    }
}

/// Returns width and heads of an architecture such as `vit_small_plus_patch16_dinov3_qkvb`.
pub(super) fn size_of_dinov3(architecture: &str) -> Option<(u64, u64)> {
    let name = architecture.strip_prefix("vit_")?.trim_end_matches("_qkvb");
    let name = name.strip_suffix("_patch16_dinov3")?;
    let (_, width, heads) = SIZES_OF_DINOV3.into_iter().find(|size| size.0 == name)?;
    Some((width, heads))
}

/// timm averages the patches by default, although the weights have learnt with the class token.
fn check_arguments_of_dinov3(config: &Value) -> Result<(), String> {
    let known = [&KNOWN_ARGUMENTS[..], &["num_reg_tokens"]].concat();
    require_known_arguments(config, "avg", &known)
        .or_else(|_| require_known_arguments(config, "token", &known))
}

fn stated_size(arguments: &Value, (width, heads): (u64, u64)) -> (u64, u64) {
    let stated = |key: &str| arguments[key].as_u64();
    (
        stated("embed_dim").unwrap_or(width),
        stated("num_heads").unwrap_or(heads),
    )
}

fn check_arguments(config: &Value) -> Result<(), String> {
    let arguments = &config["model_args"];
    require_square(arguments, "img_size")?;
    require_square(arguments, "patch_size")?;
    require_known_arguments(config, "token", &KNOWN_ARGUMENTS)
}

/// Returns the tensors of transformers' DINOv2 that a tensor stands for. An unknown one keeps its name.
fn renamed(name: &str, tensor: SourceTensor, is_gated: bool) -> Vec<(String, SourceTensor)> {
    let (layer, kind) = name.rsplit_once('.').unwrap_or((name, ""));
    // DINOv2's training puts the number of a group of blocks before that of the block.
    let words = layer
        .strip_prefix("blocks.")
        .map(|rest| rest.split('.').collect_vec())
        .unwrap_or_default();
    let n_numbers = words
        .iter()
        .take_while(|word| word.parse::<u32>().is_ok())
        .count();
    let (numbers, part) = words.split_at(n_numbers);
    let in_block = |layer: &str| format!("encoder.layer.{}.{layer}", numbers.last().unwrap_or(&""));
    let with_kind = |layer: &str| in_block(&format!("{layer}.{kind}"));

    let new = match (layer, part) {
        ("cls_token", _) => CLASS_TOKEN.to_owned(),
        ("pos_embed", _) => POSITIONS.to_owned(),
        ("reg_token" | "register_tokens", _) => REGISTERS.to_owned(),
        ("patch_embed.proj", _) => format!("{PATCHES}.{kind}"),
        ("norm", _) => format!("layernorm.{kind}"),
        (_, ["attn", "qkv"]) if tensor.side(0) > 0 && tensor.side(0).is_multiple_of(3) => {
            let n = tensor.side(0) / 3;
            let names =
                ["query", "key", "value"].map(|role| with_kind(&format!("attention.attention.{role}")));
            let thirds = (0..3).map(|i| tensor.part(0, i * n..(i + 1) * n));
            return names.into_iter().zip(thirds).collect();
        }
        (_, ["attn", "proj"]) => with_kind("attention.output.dense"),
        (_, ["ls1"]) => in_block("layer_scale1.lambda1"),
        (_, ["ls2"]) => in_block("layer_scale2.lambda1"),
        (_, ["mlp", "w12" | "fc1"]) if is_gated => with_kind("mlp.weights_in"),
        (_, ["mlp", "w3" | "fc2"]) if is_gated => with_kind("mlp.weights_out"),
        (_, ["norm1" | "norm2"] | ["mlp", "fc1" | "fc2"]) => with_kind(&part.join(".")),
        _ => name.to_owned(),
    };
    vec![(new, tensor)]
}

/// The sum takes the place of `one`. Returns `None` if the shapes differ.
fn sum(one: SourceTensor, other: SourceTensor) -> Option<SourceTensor> {
    let shape = Some(one.shape.clone()).filter(|shape| *shape == other.shape)?;
    let place = one.clone();
    let sum = SourceTensor::computed(shape, move || {
        let pairs = one.values()?.into_iter().zip(other.values()?);
        Ok(pairs.flat_map(|(a, b)| (a + b).to_le_bytes()).collect())
    });
    Some(sum.in_place_of(&place))
}
