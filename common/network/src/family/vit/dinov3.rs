//! Translates DINOv3 from the layouts of its own code and of timm to that of transformers.

use serde_json::{Value, json};

use super::replaced;
use super::timm::{self, TimmVit};
use crate::tensors::source::{SourceTensor, SourceTensors, take_prefix};

/// Beginnings of the names of tensors that the class token does not depend on.
const UNUSED: [&str; 4] = ["head.", "local_cls_norm.", "mask_token", "projectors."];
/// Parts of the names in either layout, and those of transformers.
const NAMES: [[&str; 2]; 19] = [
    ["cls_token", "embeddings.cls_token"],
    ["storage_tokens", "embeddings.register_tokens"],
    ["reg_token", "embeddings.register_tokens"],
    ["patch_embed.proj", "embeddings.patch_embeddings"],
    ["blocks.", "layer."],
    ["attn.proj", "attention.o_proj"],
    ["attn.q_bias", "attention.q_proj.bias"],
    ["attn.v_bias", "attention.v_proj.bias"],
    ["ls1.gamma", "layer_scale1.lambda1"],
    ["ls2.gamma", "layer_scale2.lambda1"],
    ["gamma_1", "layer_scale1.lambda1"],
    ["gamma_2", "layer_scale2.lambda1"],
    ["mlp.fc1_g", "mlp.gate_proj"],
    ["mlp.fc1_x", "mlp.up_proj"],
    ["mlp.fc1", "mlp.up_proj"],
    ["mlp.fc2", "mlp.down_proj"],
    ["mlp.w1", "mlp.gate_proj"],
    ["mlp.w2", "mlp.up_proj"],
    ["mlp.w3", "mlp.down_proj"],
];
const PERIODS: &str = "rope_embed.periods";
/// Of the periods in all published models.
const BASE: f64 = 100.0;
/// The published files have their periods in bfloat16.
const ROUNDING: f64 = 0.02;

pub(super) fn is_in(origin: &TimmVit, tensors: &SourceTensors) -> bool {
    let Some(architecture) = &origin.architecture else {
        let has = |name: &str| tensors.contains_key(name);
        let has_four_registers = tensors.get("reg_token").is_some_and(|own| own.side(1) == 4);
        return has(PERIODS) || (has("blocks.0.gamma_1") && has_four_registers && !has("pos_embed"));
    };
    timm::size_of_dinov3(architecture).is_some()
}

/// Returns the configuration and the tensors that transformers would have. The error is a clause about the file.
pub(super) fn translate(
    origin: &TimmVit,
    mut tensors: SourceTensors,
    heads: Option<u32>,
) -> Result<(Value, SourceTensors), String> {
    let inner = take_prefix(&mut tensors, "timm_model.");
    tensors.extend(inner);
    tensors.retain(|name, _| !UNUSED.iter().any(|unused| name.starts_with(unused)));

    let width = tensors.get("cls_token").ok_or("it has no cls_token")?.side(2);
    let periods = tensors
        .remove(PERIODS)
        .as_ref()
        .map(checked_periods)
        .transpose()?;
    let of_periods = periods.as_ref().map(|periods| (width / 4 / periods.len()) as u32);
    let n_heads = origin.n_heads(width, heads.or(of_periods))?;

    let tensors = renamed(tensors)?;
    let side = |name: &str, dimension| tensors.get(name).map_or(0, |own| own.side(dimension));
    let has = |name: &str| tensors.contains_key(&format!("layer.0.{name}"));
    let is_gated = has("mlp.gate_proj.weight");
    let mut config = json!({
        "model_type": "dinov3_vit",
        "hidden_size": width,
        "intermediate_size": side("layer.0.mlp.down_proj.weight", 1),
        "num_hidden_layers": tensors.keys().filter(|name| name.ends_with("q_proj.weight")).count(),
        "num_attention_heads": n_heads,
        "num_register_tokens": side("embeddings.register_tokens", 1),
        "patch_size": side("embeddings.patch_embeddings.weight", 2),
        "image_size": 224,
        "use_gated_mlp": is_gated,
        "hidden_act": if is_gated { "silu" } else { "gelu" },
        "layer_norm_eps": 1e-5,
        "rope_theta": BASE,
        "query_bias": has("attention.q_proj.bias"),
        "key_bias": has("attention.k_proj.bias"),
        "value_bias": has("attention.v_proj.bias"),
        "proj_bias": has("attention.o_proj.bias"),
        "mlp_bias": has("mlp.down_proj.bias"),
    });
    if let Some(periods) = periods {
        config["m2t_rope_periods"] = json!(periods);
    }
    Ok((config, tensors))
}

/// transformers can state only the base of the periods, so no others are accepted.
fn checked_periods(tensor: &SourceTensor) -> Result<Vec<f32>, String> {
    let periods = small_values(tensor);
    let is_usual = |(i, period): (usize, &f32)| {
        let usual = BASE.powf(i as f64 / periods.len() as f64);
        (f64::from(*period) / usual - 1.0).abs() < ROUNDING
    };
    if periods.is_empty() || !periods.iter().enumerate().all(is_usual) {
        return Err(format!("its {PERIODS} are not those of the published models"));
    }
    Ok(periods)
}

fn renamed(mut tensors: SourceTensors) -> Result<SourceTensors, String> {
    let masks = SourceTensors::from_iter(tensors.extract_if(.., |name, _| name.ends_with("qkv.bias_mask")));

    let mut all = SourceTensors::new();
    for (name, tensor) in tensors {
        let new = replaced(&name, &NAMES);
        let n = tensor.side(0) / 3;
        if !new.contains("attn.qkv.") || n == 0 || tensor.side(0) != 3 * n {
            all.insert(new, tensor);
            continue;
        }

        let mask = masks.get(&format!("{name}_mask")).map(small_values);
        for (third, role) in ["q", "k", "v"].into_iter().enumerate() {
            let rows = third * n..(third + 1) * n;
            let is_all = |value: f32| {
                let own = mask.as_ref().and_then(|mask| mask.get(rows.clone()));
                own.is_some_and(|own| own == vec![value; n])
            };
            if mask.is_none() || is_all(1.0) {
                let name = new.replace("attn.qkv", &format!("attention.{role}_proj"));
                all.insert(name, tensor.part(0, rows));
            } else if !is_all(0.0) {
                return Err(format!("{name}_mask neither keeps nor removes a whole bias"));
            }
        }
    }
    Ok(all)
}

/// Returns no values for a tensor that cannot be read, or whose shape is beyond that of any network.
fn small_values(tensor: &SourceTensor) -> Vec<f32> {
    if tensor.n_elements() > 1 << 16 {
        return Vec::new();
    }
    tensor.values().unwrap_or_default()
}
