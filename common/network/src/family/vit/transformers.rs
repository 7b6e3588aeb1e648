//! Translates the names of transformers 5, and those of its DINOv3, to the names of transformers 4, which version 5 also loads.

use serde_json::Value;

use super::config::{ModelType, VitConfig};
use super::{Library, PATCHES, REGISTERS, StateDict, Vit, replaced};
use crate::tensors::NamedBytes;
use crate::tensors::source::{SourceTensors, take_prefix};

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
/// Parts of the graph's names, and DINOv3's.
const IN_DINOV3: [[&str; 2]; 10] = [
    [PATCHES, "embeddings.patch_embeddings"],
    ["layernorm", "norm"],
    ["encoder.layer", "layer"],
    ["attention.query", "q_proj"],
    ["attention.key", "k_proj"],
    ["attention.value", "v_proj"],
    ["output.dense", "o_proj"],
    ["fc1", "up_proj"],
    ["fc2", "down_proj"],
    ["weights_out", "down_proj"],
];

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
            name == REGISTERS && tensor.side(1) == 0 && config.model_type == ModelType::Dinov3Vit;
        !is_no_register && !config.unused_biases.iter().any(|end| name.ends_with(end))
    });
    Ok(translated)
}

pub(super) fn library(vit: &Vit, mut config: Value, learnt_pixels: u32) -> Library {
    // DINOv2's classifier also takes the mean of the patches.
    let (class, n_classifier_inputs) = match vit.config.model_type {
        ModelType::Vit => ("ViT", 1),
        ModelType::Dinov2 | ModelType::Timm => ("Dinov2", 2),
        ModelType::Dinov2WithRegisters => ("Dinov2WithRegisters", 2),
        ModelType::Dinov3Vit => ("DINOv3ViT", 0),
    };
    if vit.config.model_type == ModelType::Vit {
        config["model_type"] = "vit".into();
        config["image_size"] = learnt_pixels.into();
    }
    Library::Transformers {
        config,
        class,
        features: ".last_hidden_state[:, 0]",
        n_classifier_inputs,
    }
}

pub(super) fn translate_back(vit: &Vit, mut tensors: StateDict) -> StateDict {
    const MASK_TOKEN: &str = "embeddings.mask_token";
    let mut mask_token = vit.tokens(&vec![0.0; vit.config.width()]);
    match vit.config.model_type {
        ModelType::Vit => return tensors,
        ModelType::Dinov3Vit => {}
        _ => {
            mask_token.shape.remove(0);
            tensors.insert(MASK_TOKEN.to_owned(), mask_token);
            return tensors;
        }
    }

    let mut renamed = StateDict::from([
        (MASK_TOKEN.to_owned(), mask_token),
        (REGISTERS.to_owned(), vit.tokens(&[])),
    ]);
    for (name, mut tensor) in tensors {
        let name = replaced(&name, &IN_DINOV3);
        if name.contains("weights_in") {
            tensor.shape[0] /= 2;
            let bytes = tensor.bytes.split_off(tensor.bytes.len() / 2);
            renamed.insert(
                name.replace("weights_in", "up_proj"),
                NamedBytes {
                    bytes,
                    ..tensor.clone()
                },
            );
        }
        renamed.insert(name.replace("weights_in", "gate_proj"), tensor);
    }
    renamed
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

    let is_vit = config.model_type == ModelType::Vit;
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
