//! Recognises a file's network by the names and shapes of its tensors, and returns it as keys of a recipe.

use std::collections::BTreeSet;

use m2t_common::network::{Arch, BlockKind, ResnetShape};
use m2t_common::recipe::Recipe;
use m2t_common::{counted, some_of};

use super::described;
use super::processor::Normalisation;
use super::selection::{PUBLISHED, SourceKind};
use super::source::ImportSource;

impl ImportSource {
    /// Returns network and normalisation as settings for `--set`, or a clause that says why the network is unknown.
    pub(super) fn sets(&self) -> Result<Vec<String>, String> {
        let mut sets = network(self)?;
        sets.extend(self.normalisation.into_iter().flat_map(Normalisation::sets));
        Ok(sets)
    }
}

/// Returns the network as settings for `--set`, or a clause that says why it is unknown.
pub(super) fn network(source: &ImportSource) -> Result<Vec<String>, String> {
    let prefix = match source.kind {
        SourceKind::Encoder => "",
        SourceKind::Published => PUBLISHED[0],
        SourceKind::Whole => "student.",
    };
    let shape = |name: &str| Some(source.tensors.get(&format!("{prefix}{name}"))?.shape.as_slice());
    let mut sets = match described::network(&source.tensors, prefix, |name| &name.own) {
        Some(model) => vec![
            format!("arch={}", model.arch),
            format!("channels={}", model.channels),
            format!("stem={}", model.stem),
        ],
        None => resnet(source, prefix)?,
    };
    if source.kind != SourceKind::Encoder {
        for (key, name) in [("hidden_dim", "fc.0.weight"), ("low_dim", "fc.3.weight")] {
            if let Some([width, ..]) = shape(name) {
                sets.push(format!("{key}={width}"));
            }
        }
    }
    Ok(sets)
}

/// A ResNet is recognised by its blocks, so that a refusal can say how it differs.
fn resnet(source: &ImportSource, prefix: &str) -> Result<Vec<String>, String> {
    let shape = |name: &str| Some(source.tensors.get(&format!("{prefix}{name}"))?.shape.as_slice());
    let Some(first) = shape("conv1.weight") else {
        if ["conv_stem.weight", "features.0.0.weight"]
            .into_iter()
            .any(|stem| shape(stem).is_some())
        {
            return Err("it begins like a MobileNet, but its layers are not those of MobileNetV3, large or small, at a width_mult \
                        that is a multiple of 1/8"
                .to_owned());
        }

        let some = source.tensors.iter().take(3);
        let some = some.map(|(name, tensor)| format!("{name} {:?}", tensor.shape));
        return Err(format!(
            "there is no {prefix}conv1.weight, and the first tensors are {}",
            some_of(some)
        ));
    };
    let has = format!("{prefix}conv1.weight has the shape {first:?}");
    let (channels, stem) = match *first {
        [channels, 3, 7, 7] => (channels, "imagenet"),
        [channels, 3, 3, 3] => (channels, "small"),
        [_, n, 7, 7] | [_, n, 3, 3] => {
            let channels = counted(n as u64, "channel");
            return Err(format!(
                "{has}, for images with {channels} instead of red, green and blue"
            ));
        }
        _ => return Err(format!("{has} instead of [C, 3, 7, 7] or [C, 3, 3, 3]")),
    };
    let depths = [1, 2, 3, 4].map(|stage| n_blocks(source, &format!("{prefix}layer{stage}.")));
    let block = match shape("layer1.0.conv3.weight") {
        Some(_) => BlockKind::Bottleneck,
        None => BlockKind::Basic,
    };
    let found = ResnetShape { depths, block };
    let Some(arch) = Arch::ALL.iter().find(|arch| arch.resnet() == Some(found)) else {
        return Err(format!("its four stages have {depths:?} blocks"));
    };
    Ok(vec![
        format!("arch={arch}"),
        format!("channels={channels}"),
        format!("stem={stem}"),
    ])
}

/// Returns the settings that [`network`] gives for the network of a recipe.
pub(super) fn of_recipe(recipe: &Recipe) -> [String; 5] {
    let model = &recipe.model;
    [
        format!("arch={}", model.arch),
        format!("channels={}", model.channels),
        format!("stem={}", model.stem),
        format!("hidden_dim={}", model.hidden_dim),
        format!("low_dim={}", model.low_dim),
    ]
}

fn n_blocks(source: &ImportSource, stage: &str) -> usize {
    let block = |name: &String| name.strip_prefix(stage)?.split('.').next()?.parse::<usize>().ok();
    let blocks: BTreeSet<usize> = source.tensors.keys().filter_map(block).collect();
    blocks.len()
}
