//! Recognises a source's network by the names and shapes of its tensors.
//!
//! A ResNet is recognised by its blocks, so that a refusal can say how it differs. The other networks are compared with
//! their descriptions, which also say how to translate their tensors from torchvision's form.

use std::collections::BTreeSet;

use m2t_common::network::{Arch, BlockKind, EPSILON, LayerName, Model, ProjectorKind, ResnetShape, Stem};
use m2t_common::{counted, some_of};

use super::selection::{OWN, PUBLISHED, SourceKind};
use crate::source_tensors::{SourceTensor, SourceTensors, listed, take_prefix};
use crate::torchvision::{NamedLayer, for_other_epsilon, renamed_layers};
use m2t_common::network::Network;

/// Four times the published width.
const MOST_CHANNELS: u32 = 256;

/// Returns the network, or a clause that says why it is unknown. The width of a head that the source lacks is 0.
pub(super) fn network(
    tensors: &SourceTensors,
    kind: SourceKind,
    backbone: Option<&Network>,
) -> Result<Model, String> {
    let prefix = match kind {
        SourceKind::Encoder => "",
        SourceKind::Published => PUBLISHED[0],
        SourceKind::Whole => OWN[0],
    };
    let own = backbone.map(|backbone| backbone.model.clone());
    let own = own.or_else(|| described(tensors, prefix, |name| &name.own));
    let encoder = own.map_or_else(|| resnet(tensors, prefix), Ok)?;

    let width = |name| match shape_of(tensors, prefix, name) {
        Some(&[width, ..]) if kind != SourceKind::Encoder => u32::try_from(width).unwrap_or(u32::MAX),
        _ => 0,
    };
    let projector_kind = if width("fc.last_norm.weight") > 0 {
        ProjectorKind::Simclr
    } else if width("fc.0.weight") > 0 && width("fc.1.weight") == 0 {
        ProjectorKind::Dino
    } else {
        ProjectorKind::Byol
    };
    Ok(Model {
        projector_kind,
        hidden_dim: width("fc.0.weight"),
        low_dim: width("fc.3.weight"),
        projector_layers: if width("fc.middle.0.weight") > 0 { 3 } else { 2 },
        ..encoder
    })
}

fn resnet(tensors: &SourceTensors, prefix: &str) -> Result<Model, String> {
    let shape = |name: &str| shape_of(tensors, prefix, name);
    let Some(first) = shape("conv1.weight") else {
        if shape("conv_stem.weight").is_some() || shape("features.0.0.weight").is_some() {
            return Err("it begins like a MobileNet, but its layers are not those of MobileNetV3, large or small, at a width_mult \
                        that is a multiple of 1/8"
                .to_owned());
        }
        let has = |ending: &str| tensors.keys().any(|name| name.ends_with(ending));
        if has("patch_embed.proj.weight") && !has("cls_token") {
            return Err("it is a transformer without a class token, like I-JEPA or Swin".to_owned());
        }
        if has("patch_embed.projection.weight") {
            return Err("it is a transformer with the names of mmpretrain".to_owned());
        }
        return Err(format!(
            "there is no {prefix}conv1.weight, and the first tensors are {}",
            some_of(listed(tensors).take(3))
        ));
    };

    let has = format!("{prefix}conv1.weight has the shape {first:?}");
    let (channels, stem) = match *first {
        [channels, 3, 7, 7] => (channels, Stem::Imagenet),
        [channels, 3, 3, 3] => (channels, Stem::Small),
        [_, n, 7, 7] | [_, n, 3, 3] => {
            let channels = counted(n as u64, "channel");
            return Err(format!(
                "{has}, for images with {channels} instead of red, green and blue"
            ));
        }
        _ => return Err(format!("{has} instead of [C, 3, 7, 7] or [C, 3, 3, 3]")),
    };

    let depths = [1, 2, 3, 4].map(|stage| n_blocks(tensors, &format!("{prefix}layer{stage}.")));
    let block = match shape("layer1.0.conv3.weight") {
        Some(_) => BlockKind::Bottleneck,
        None => BlockKind::Basic,
    };
    let found = ResnetShape { depths, block };
    let Some(&arch) = Arch::with_layers().find(|arch| arch.resnet() == Some(found)) else {
        return Err(format!("its four stages have {depths:?} blocks"));
    };
    let channels = u32::try_from(channels).unwrap_or(u32::MAX);
    Ok(Model::of_encoder(arch, channels, stem))
}

fn n_blocks(tensors: &SourceTensors, stage: &str) -> usize {
    let block = |name: &String| name.strip_prefix(stage)?.split('.').next()?.parse::<usize>().ok();
    let blocks: BTreeSet<usize> = tensors.keys().filter_map(block).collect();
    blocks.len()
}

/// Returns the network, other than a ResNet, of which the source has the most convolutions, by name and shape, and more than
/// half. `name` picks a library's names, which the source has after `prefix`.
pub(super) fn described(
    tensors: &SourceTensors,
    prefix: &str,
    name: fn(&LayerName) -> &str,
) -> Option<Model> {
    let mut shares = Vec::new();
    for &arch in Arch::with_layers().filter(|arch| arch.resnet().is_none()) {
        let step = arch.traits().channel_step;
        for n in 1..=MOST_CHANNELS / step {
            let model = Model::of_encoder(arch, n * step, Stem::Imagenet);
            let all = model.convolutions();
            let found = all.iter().filter(|convolution| {
                let sides = convolution.shape.sides().map(|side| side as usize);
                let tensor = tensors.get(&format!("{prefix}{}.weight", name(&convolution.name)));
                tensor.is_some_and(|tensor| tensor.shape == sides || tensor.shape == sides[..2])
            });
            shares.push((found.count() as f64 / all.len() as f64, model));
        }
    }

    let (share, best) = shares
        .into_iter()
        .max_by(|one, other| one.0.total_cmp(&other.0))?;
    (share > 0.5).then_some(best)
}

/// Gives the tensors of such a network from torchvision their names, shapes and ε in m2t. Returns whether they are of one.
pub(super) fn from_torchvision(tensors: &mut SourceTensors) -> bool {
    let Some(model) = described(tensors, "", |name| &name.torchvision) else {
        return false;
    };

    let epsilons = [model.arch.traits().torchvision_epsilon, EPSILON];
    for NamedLayer { name, is_norm } in renamed_layers(&model) {
        let mut layer = take_prefix(tensors, &format!("{}.", name.torchvision));
        let variance = layer.get("running_var").filter(|_| is_norm).cloned();
        if let Some(weight) = layer.get_mut("weight") {
            let read = weight.read.clone();
            let mut shape = weight.shape.clone();
            if name.is_linear_there {
                shape.extend([1, 1]);
            }
            let translated = SourceTensor::new(shape.clone(), move || {
                let mut own = read()?;
                if let Some(variance) = &variance {
                    // The import refuses whatever is left as it was.
                    own = for_other_epsilon(&own, &(variance.read)()?, epsilons).unwrap_or(own);
                }
                own.shape.clone_from(&shape);
                Ok(own)
            });
            *weight = translated.in_place_of(weight);
        }
        put_under(tensors, &name.own, layer);
    }
    true
}

/// Users replace the layer after a MobileNet's pooling along with its classifier, or save the convolutions alone. It then
/// becomes one whose first outputs are its inputs, and what the source has in its place counts as a classifier. Returns
/// whether that happened.
pub(super) fn complete(tensors: &mut SourceTensors) -> bool {
    let model = described(tensors, "", |name| &name.own);
    let Some(last) = model.and_then(|model| model.convolutions().pop()) else {
        return false;
    };

    let name = &last.name.own;
    let shape = last.shape.sides().map(|side| side as usize);
    if shape_of(tensors, name, ".weight") == Some(&shape[..]) {
        return false;
    }

    let own = take_prefix(tensors, &format!("{name}."));
    put_under(tensors, "classifier.0", own);

    let [n_outputs, n_inputs, ..] = shape;
    let weight = SourceTensor::computed(shape.into(), move || {
        let ones = (0..n_outputs * n_inputs).map(|at| f32::from(at / n_inputs == at % n_inputs));
        Ok(ones.flat_map(f32::to_le_bytes).collect())
    });
    let bias = SourceTensor::computed(vec![n_outputs], move || Ok(vec![0; size_of::<f32>() * n_outputs]));
    tensors.extend([(format!("{name}.weight"), weight), (format!("{name}.bias"), bias)]);
    true
}

fn shape_of<'a>(tensors: &'a SourceTensors, prefix: &str, name: &str) -> Option<&'a [usize]> {
    Some(tensors.get(&format!("{prefix}{name}"))?.shape.as_slice())
}

fn put_under(tensors: &mut SourceTensors, layer: &str, parts: SourceTensors) {
    for (part, tensor) in parts {
        tensors.insert(format!("{layer}.{part}"), tensor);
    }
}
