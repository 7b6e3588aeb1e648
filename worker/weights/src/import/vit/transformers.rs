//! Translates the names of transformers 5, and those of its DINOv3, to the names of transformers 4.

use super::config::{Family, VitConfig};
use super::{PATCHES, REGISTERS};
use crate::import::tensors::{SourceTensors, take_prefix};

/// A model with a head has the network below one of these.
const NETWORKS: [&str; 5] = [
    "vit.",
    "dinov2.",
    "dinov2_with_registers.",
    "dinov3_vit.",
    "model.",
];
/// Beginnings of the names of tensors that the class token does not depend on.
const UNUSED: [&str; 4] = ["classifier.", "decoder.", "embeddings.mask_token", "pooler."];
const BLOCKS: [&str; 4] = ["encoder.layer.", "layers.", "layer.", "model.layer."];

/// The error is a clause about the file.
pub(super) fn translate(config: &VitConfig, mut tensors: SourceTensors) -> Result<SourceTensors, String> {
    for prefix in NETWORKS {
        let inner = take_prefix(&mut tensors, prefix);
        tensors.extend(inner);
    }
    tensors.retain(|name, _| !UNUSED.iter().any(|unused| name.starts_with(unused)));

    let mut translated = SourceTensors::new();
    for (name, tensor) in &tensors {
        let tensor = match name.split_once("mlp.") {
            Some((block, rest)) if rest.starts_with("gate_proj.") => {
                let other = tensors.get(&format!("{block}mlp.{}", rest.replace("gate", "up")));
                let both = other.and_then(|other| tensor.joined(other, 0));
                both.ok_or_else(|| format!("it has no up_proj of the shape of {name}"))?
            }
            Some(_)
                if name.contains("up_proj.")
                    && tensors.contains_key(&name.replace("up_proj", "gate_proj")) =>
            {
                continue;
            }
            _ => tensor.clone(),
        };
        if translated.insert(renamed(config, name), tensor).is_some() {
            return Err(format!("it has {name} under two names"));
        }
    }

    translated.retain(|name, tensor| {
        let is_no_register =
            name == REGISTERS && tensor.side(1) == 0 && config.model_type == Family::Dinov3Vit;
        !is_no_register && !config.unused_biases.iter().any(|end| name.ends_with(end))
    });
    Ok(translated)
}

fn renamed(config: &VitConfig, name: &str) -> String {
    let (layer, kind) = name.rsplit_once('.').unwrap_or_default();
    let in_block = BLOCKS
        .iter()
        .find_map(|blocks| layer.strip_prefix(blocks)?.split_once('.'));
    let Some((number, layer)) = in_block else {
        return match layer {
            "embeddings.patch_embeddings" => format!("{PATCHES}.{kind}"),
            "norm" => format!("layernorm.{kind}"),
            _ => name.to_owned(),
        };
    };

    let is_vit = config.model_type == Family::Vit;
    let layer = match layer {
        "attention.q_proj" => "attention.attention.query",
        "attention.k_proj" => "attention.attention.key",
        "attention.v_proj" => "attention.attention.value",
        "attention.o_proj" => "attention.output.dense",
        "mlp.fc1" if is_vit => "intermediate.dense",
        "mlp.fc2" if is_vit => "output.dense",
        "mlp.gate_proj" => "mlp.weights_in",
        "mlp.down_proj" if config.is_gated() => "mlp.weights_out",
        "mlp.up_proj" => "mlp.fc1",
        "mlp.down_proj" => "mlp.fc2",
        other => other,
    };
    format!("encoder.layer.{number}.{layer}.{kind}")
}
