//! A map of a run's features, and images with their nearest neighbours.
//!
//! `m2t-trainer features` computes the features, now or in an earlier command.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use m2t_common::sampler::Sample;
use m2t_common::{UsageError, error_chain};
use m2t_data::{Cache, Index, decode};
use serde_json::{Value, json};

use super::features::FeatureTable;
use super::{pca, thumbnail};
use crate::sibling_program;

/// Maximum number of dots. More would only hide each other.
const MAX_DOTS: usize = 2000;
/// Most images to compute features for, which take one or two gigabytes of memory.
const MAX_IMAGES: u64 = 200_000;
const QUERIES: usize = 8;
const NEIGHBOURS: usize = 5;

#[derive(Clone, Copy, Debug)]
pub(super) struct FeatureSource<'a> {
    /// A file of features, or `None` to compute them.
    pub(super) features: Option<&'a Path>,
    pub(super) data: Option<&'a Path>,
}

/// Returns the view of a run. Fails with [`UsageError`] if the features do not match the images.
pub(super) fn view(folder: &Path, name: &str, source: FeatureSource<'_>) -> anyhow::Result<Value> {
    let features = match (source.features, source.data) {
        (Some(file), _) => FeatureTable::read(file)?,
        (None, Some(data)) => computed(folder, data)?,
        (None, None) => unreachable!("a view is asked for with one of them"),
    };
    let examples = source
        .data
        .map_or(Ok(Vec::new()), |data| examples(&features, data))?;
    let images = features.spread(MAX_DOTS);
    let plane = pca::plane(&features, &images);
    Ok(json!({
        "name": name,
        "points": plane.points,
        "shares": plane.shares,
        "labels": images.iter().map(|&image| features.labels[image]).collect::<Value>(),
        "classes": features.classes,
        "examples": examples,
    }))
}

fn computed(folder: &Path, data: &Path) -> anyhow::Result<FeatureTable> {
    let n = open(data)?.n_samples();
    if n > MAX_IMAGES {
        return Err(UsageError::new(format!(
            "--data {} has {n} images, which are too many; give a folder with at most {MAX_IMAGES}, such as the held-out images",
            data.display()
        ))
        .into());
    }
    let place = tempfile::tempdir().context("could not create a temporary folder")?;
    let file: PathBuf = place.path().join("features.safetensors");
    let trainer = sibling_program("m2t-trainer")?;
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let status = Command::new(&trainer)
        .arg("features")
        .arg(folder)
        .arg("--data")
        .arg(data)
        .arg("--to")
        .arg(&file)
        .arg("--threads")
        .arg(threads.to_string())
        .stdout(Stdio::null())
        .status()
        .with_context(|| {
            format!(
                "cannot run {}; build it with cargo build --release -p m2t-trainer",
                trainer.display()
            )
        })?;
    ensure!(
        status.success(),
        "m2t-trainer features, which computes the features for --data, failed with {status}"
    );
    Ok(FeatureTable::read(&file)?)
}

/// Returns rows of photographs: an image, then its neighbours, the nearest first.
fn examples(features: &FeatureTable, data: &Path) -> anyhow::Result<Vec<Value>> {
    let index = images(features, &open(data)?)?;
    let photo = |image| json!({ "label": features.class(image), "image": address(&index, image) });
    let row = |query| [query].into_iter().chain(features.neighbours(query, NEIGHBOURS));
    Ok(features
        .spread(QUERIES)
        .into_iter()
        .map(|query| row(query).map(photo).collect())
        .collect())
}

fn open(data: &Path) -> Result<Index, UsageError> {
    Index::open(data, &Cache::usual()).map_err(|error| UsageError::new(error.to_string()))
}

fn address(index: &Index, image: usize) -> Result<String, String> {
    let mut bytes = Vec::new();
    index
        .read_file(Sample(image as u64), &mut bytes)
        .map_err(|error| error.to_string())?;
    let image = decode(&bytes).map_err(|error| error_chain(&error))?;
    thumbnail::address(&image)
}

/// Returns the images that the rows of the features belong to. Images that cannot be decoded have no row.
fn images(features: &FeatureTable, index: &Index) -> Result<Index, UsageError> {
    let (theirs, ours) = (features.n() as u64, index.n_samples());
    let root = index.root().display();
    if theirs > ours || (features.files.is_empty() && theirs != ours) {
        return Err(UsageError::new(format!(
            "--data {root} has {ours} images, but the features are of {theirs}; give the folder that they were computed from"
        )));
    }
    if features.files.is_empty() {
        return Ok(index.clone());
    }
    let mut samples = (0..ours).map(Sample);
    let mut found = Vec::new();
    for file in &features.files {
        let sample = samples.find(|sample| index.entry(*sample).path() == Path::new(file));
        found.extend(sample);
    }
    if found.len() < features.n() {
        let missing = &features.files[found.len()];
        return Err(UsageError::new(format!(
            "--data {root} has no image {missing}; give the folder that the features were computed from"
        )));
    }
    Ok(index.pick(found.into_iter()))
}
