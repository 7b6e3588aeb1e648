//! Classifies the held-out images of an evaluation by the features of those whose classes are known.

use m2t_common::quality::evaluation::FeatureClassifier;
use m2t_torch::collective::Collective;
use tch::Tensor;

use super::accuracy::{UNRANKED, places};
use super::neighbours::{ChunkFeatures, DeviceFeatures, Neighbour, NeighbourSearch, on_every_device, vote};
use super::probe::{N_CHOOSING, RidgeErrors, RidgeFit, RidgePath, RidgeProbe, RidgeSums};
use crate::embedding::{CHUNK, PassError};

/// Chunks in one product of the probe. With fewer, reading and writing its sums takes longer than the product.
const BLOCK_CHUNKS: usize = 8;

/// Returns the places of the held-out images of this device's chunks. Every device of the group must call this.
pub(super) fn classify(
    by: FeatureClassifier,
    features: &DeviceFeatures,
    n_classes: u32,
    group: &dyn Collective,
) -> Result<Vec<usize>, PassError> {
    let settings = match by {
        FeatureClassifier::Knn(settings) => settings,
        FeatureClassifier::Probe { ridge } => return probe(features, n_classes, ridge, group),
    };

    let mut all = Vec::new();
    let label_of = |near: &Neighbour| features.classes[near.image as usize];
    NeighbourSearch::new(features, settings.k, group).for_each(|nearest, label| {
        let ranked = vote(nearest, label_of, settings);
        all.push(
            ranked
                .iter()
                .position(|class| *class == label)
                .unwrap_or(UNRANKED),
        );
    })?;
    Ok(all)
}

/// Fits the probe on all devices together, and classifies this device's chunks of held-out images.
fn probe(
    features: &DeviceFeatures,
    n_classes: u32,
    ridge: Option<f64>,
    group: &dyn Collective,
) -> Result<Vec<usize>, PassError> {
    let probe = if (features.classes.len() as i64) < features.width {
        let (rows, images) = on_every_device(&features.memory, features.classes.len() as u64, group)?;
        let classes = Vec::from_iter(images.iter().map(|image| features.classes[image.0 as usize]));
        let fit = RidgeFit::new(&rows, 1.0, &classes, n_classes, ridge);
        fit.and_then(|fit| fit.probe()).map_err(PassError::Useless)?
    } else {
        fit_together(features, n_classes, ridge, group)?
    };

    let mut all = Vec::new();
    for ChunkFeatures { rows, labels, .. } in &features.held_out {
        let (rows, labels) = labels.known(rows);
        all.extend(places(&probe.scores(&rows), &labels));
    }
    Ok(all)
}

/// Each device sums over its own images.
fn fit_together(
    features: &DeviceFeatures,
    n_classes: u32,
    ridge: Option<f64>,
    group: &dyn Collective,
) -> Result<RidgeProbe, PassError> {
    let mut sums = RidgeSums::none(features.width, n_classes).on(features.device());
    for block in features.memory.chunks(BLOCK_CHUNKS) {
        let (rows, labels): (Vec<_>, Vec<_>) = block.iter().map(|of| of.labels.known(&of.rows)).unzip();
        sums.add(&Tensor::cat(&rows, 0), &labels.concat());
    }
    let sums = sums.over(group)?;
    let ridge = ridge.map_or_else(|| best_ridge(&sums, features, group), Ok)?;
    sums.probe(ridge).map_err(PassError::Useless)
}

/// Chunks at an even stride, with at most about `N_CHOOSING` images together, choose the ridge.
fn best_ridge(sums: &RidgeSums, features: &DeviceFeatures, group: &dyn Collective) -> Result<f64, PassError> {
    let path = RidgePath::new(sums).map_err(PassError::Useless)?;
    let stride = (features.classes.len() as u64)
        .div_ceil(CHUNK)
        .div_ceil(N_CHOOSING / CHUNK)
        .max(1);

    let mut errors = RidgeErrors::default();
    for ChunkFeatures { rows, labels, .. } in features.memory.iter().filter(|of| of.chunk % stride == 0) {
        let (rows, labels) = labels.known(rows);
        errors.add(path.errors(&rows, &labels));
    }
    Ok(errors.over(group)?.best_ridge())
}
