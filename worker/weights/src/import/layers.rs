//! Recognises a file's network by the names and shapes of its tensors, and returns it as keys of a recipe.

use std::collections::BTreeSet;

use itertools::Itertools;
use m2t_common::recipe::{Arch, BlockKind, ResnetShape};

use super::selection::{PUBLISHED, SourceKind};
use super::source::ImportSource;

/// Returns the network as settings for `--set`, or a clause that says why it is unknown.
pub(super) fn network(source: &ImportSource) -> Result<Vec<String>, String> {
    let prefix = match source.kind {
        SourceKind::Encoder => "",
        SourceKind::Published => PUBLISHED[0],
        SourceKind::Whole => "student.",
    };
    let shape = |name: &str| Some(source.tensors.get(&format!("{prefix}{name}"))?.shape.as_slice());
    let Some(&[channels, 3, kernel, _]) = shape("conv1.weight") else {
        return Err(format!(
            "there is no {prefix}conv1.weight of shape [C, 3, k, k]; the first names are {}",
            source.tensors.keys().take(3).join(", ")
        ));
    };
    let stem = match kernel {
        7 => "imagenet",
        3 => "small",
        other => return Err(format!("{prefix}conv1.weight is {other} wide instead of 7 or 3")),
    };
    let depths = [1, 2, 3, 4].map(|stage| n_blocks(source, &format!("{prefix}layer{stage}.")));
    let block = match shape("layer1.0.conv3.weight") {
        Some(_) => BlockKind::Bottleneck,
        None => BlockKind::Basic,
    };
    let found = ResnetShape { depths, block };
    let Some(arch) = Arch::ALL.iter().find(|arch| arch.shape() == found) else {
        return Err(format!("its four stages have {depths:?} blocks"));
    };
    let mut sets = vec![
        format!("arch={arch}"),
        format!("channels={channels}"),
        format!("stem={stem}"),
    ];
    if source.kind != SourceKind::Encoder {
        for (key, name) in [("hidden_dim", "fc.0.weight"), ("low_dim", "fc.3.weight")] {
            if let Some([width, ..]) = shape(name) {
                sets.push(format!("{key}={width}"));
            }
        }
    }
    Ok(sets)
}

fn n_blocks(source: &ImportSource, stage: &str) -> usize {
    let block = |name: &String| name.strip_prefix(stage)?.split('.').next()?.parse::<usize>().ok();
    let blocks: BTreeSet<usize> = source.tensors.keys().filter_map(block).collect();
    blocks.len()
}
