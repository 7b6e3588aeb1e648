//! A map of a run's features, and images with their nearest neighbours at the start and at the end.

use std::collections::BTreeMap;
use std::path::Path;

use m2t_common::protocol::sample_features::PatchPictures;
use m2t_common::recipe::sampler::Sample;
use m2t_common::{Step, UsageError, refuse};
use m2t_data::Index;
use m2t_data::thumbnail;
use serde_json::{Value, json};

use super::encoders::Compared;
use super::features::FeatureTable;
use super::images::RunImages;
use super::pca;

/// Maximum number of dots. More would only hide each other.
const MAX_DOTS: usize = 2000;
const QUERIES: usize = 8;
const NEIGHBOURS: usize = 5;

#[derive(serde::Serialize)]
pub(super) struct FeatureView {
    /// Name of the run.
    pub(super) name: String,
    pub(super) points: Vec<(f64, f64)>,
    /// Share of the variance along each axis, 0 to 1.
    pub(super) shares: [f64; 2],
    /// Index in `classes` of each point.
    pub(super) labels: Vec<usize>,
    pub(super) classes: Vec<String>,
    /// Number of images among which neighbours are sought.
    n_images: usize,
    step: Option<Step>,
    /// Rows of photographs: an image, then its neighbours, the nearest first.
    examples: Vec<Value>,
    /// The same images with their neighbours before the first step; empty if these are unknown.
    examples_at_start: Vec<Value>,
    /// By the newest encoder, and then by that of the start.
    patches: Vec<PatchPictures>,
}

impl FeatureView {
    /// Without `images`, the view has only the map.
    pub(super) fn of(name: &str, compared: Compared, images: Option<&RunImages>) -> Self {
        let Compared {
            samples,
            end,
            step,
            start,
            patches,
        } = compared;

        let mut photos = BTreeMap::new();
        let mut examples = |features: &FeatureTable| match images {
            Some(images) if !samples.is_empty() => neighbour_rows(features, images, &samples, &mut photos),
            _ => Vec::new(),
        };

        let dots = end.spread(MAX_DOTS);
        let plane = pca::plane(&end, &dots);
        Self {
            name: name.to_owned(),
            patches,
            points: plane.points,
            shares: plane.shares,
            labels: dots.iter().map(|&image| end.labels[image]).collect(),
            n_images: end.n(),
            step,
            examples: examples(&end),
            examples_at_start: start.as_ref().map(examples).unwrap_or_default(),
            classes: end.classes,
        }
    }
}

/// Returns the images that the rows of a file of features belong to. Images that cannot be decoded have no row.
pub(super) fn samples(features: &FeatureTable, index: &Index) -> Result<Vec<Sample>, UsageError> {
    let theirs = features.n() as u64;
    let ours = index.n_samples();
    let root = index.root().display();
    if theirs > ours || (features.files.is_empty() && theirs != ours) {
        refuse!(
            "--data {root} has {ours} images, but the features are of {theirs}; give the folder that they were computed from"
        );
    }

    let mut samples = (0..ours).map(Sample);
    if features.files.is_empty() {
        return Ok(samples.collect());
    }

    // Each search continues where the last one ended, so the files must be in the order of the index.
    let mut found = Vec::new();
    for file in &features.files {
        let Some(sample) = samples.find(|sample| index.entry(*sample).path() == Path::new(file)) else {
            refuse!(
                "--data {root} has no image {file}; give the folder that the features were computed from"
            );
        };
        found.push(sample);
    }
    Ok(found)
}

/// Returns rows of an image and its neighbours. `photos` keeps each photograph, so that it is made only once.
fn neighbour_rows(
    features: &FeatureTable,
    images: &RunImages,
    samples: &[Sample],
    photos: &mut BTreeMap<usize, Value>,
) -> Vec<Value> {
    let mut rows = Vec::new();
    for query in features.spread(QUERIES) {
        let mut row = Vec::new();
        for image in [query].into_iter().chain(features.neighbours(query, NEIGHBOURS)) {
            let make = || photo(images, samples[image], features.class(image));
            row.push(photos.entry(image).or_insert_with(make).clone());
        }
        rows.push(Value::Array(row));
    }
    rows
}

fn photo(images: &RunImages, sample: Sample, label: &str) -> Value {
    let address = images.picture(sample).map(|picture| thumbnail::address(&picture));
    json!({ "label": label, "file": images.file(sample), "image": address.map_err(|error| format!("{error:#}")) })
}
