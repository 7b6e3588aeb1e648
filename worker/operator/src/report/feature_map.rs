//! A map of a run's features, and images with their nearest neighbours.
//!
//! `m2t-trainer features` computes the features, now or in an earlier command.

use std::path::Path;
use std::process::Stdio;

use anyhow::{Context, bail};
use m2t_common::sampler::Sample;
use m2t_common::{UsageError, refuse};
use m2t_data::decode::DecodeRules;
use m2t_data::{Cache, Decoder, Index, survey};
use serde_json::{Value, json};

use super::features::FeatureTable;
use super::{ReportOptions, RunReport, pca, thumbnail};

/// Maximum number of dots. More would only hide each other.
const MAX_DOTS: usize = 2000;
/// Most images to compute features for, which take one or two gigabytes of memory.
const MAX_IMAGES: u64 = 200_000;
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
    examples: Vec<Value>,
}

/// Returns the view of a run, if the options ask for one. Refuses features that do not match the images.
pub(super) fn view(run: &RunReport, options: &ReportOptions) -> anyhow::Result<Option<FeatureView>> {
    let data = m2t_data::data_paths::join_any(&options.data);
    let data = data.as_deref();
    let features = match (&options.features, data) {
        (Some(file), _) => FeatureTable::read(file)?,
        (None, Some(data)) => computed(&run.folder, data)?,
        (None, None) => return Ok(None),
    };
    let examples = data.map_or(Ok(Vec::new()), |data| examples(&features, data, &run.folder))?;
    let images = features.spread(MAX_DOTS);
    let plane = pca::plane(&features, &images);
    Ok(Some(FeatureView {
        name: run.name.clone(),
        points: plane.points,
        shares: plane.shares,
        labels: images.iter().map(|&image| features.labels[image]).collect(),
        classes: features.classes,
        examples,
    }))
}

fn computed(folder: &Path, data: &Path) -> anyhow::Result<FeatureTable> {
    let n = open(data)?.n_samples();
    if n > MAX_IMAGES {
        refuse!(
            "--data {} has {n} images, which are too many; give a folder with at most {MAX_IMAGES}, such as the held-out images",
            data.display()
        );
    }
    let place = tempfile::tempdir().context("could not create a temporary folder")?;
    let file = place.path().join("features.safetensors");
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let status = crate::trainer_status(|trainer| {
        trainer.arg("features").arg(folder).stdout(Stdio::null());
        trainer.arg("--data").arg(data).arg("--to").arg(&file);
        trainer.args(["--threads", &threads.to_string()])
    })?;
    if !status.success() {
        bail!("m2t-trainer features, which computes the features for --data, failed with {status}");
    }
    Ok(FeatureTable::read(&file)?)
}

/// Returns rows of photographs: an image, then its neighbours, the nearest first.
fn examples(features: &FeatureTable, data: &Path, run: &Path) -> anyhow::Result<Vec<Value>> {
    let index = images(features, &open(data)?)?;
    let rules = decode_rules(run, &index)?;
    let picture = |image| address(&index, rules, image).map_err(|error| format!("{error:#}"));
    let photo = |image| json!({ "label": features.class(image), "image": picture(image) });
    let row = |query| [query].into_iter().chain(features.neighbours(query, NEIGHBOURS));
    let queries = features.spread(QUERIES).into_iter();
    Ok(queries.map(|query| row(query).map(photo).collect()).collect())
}

fn open(data: &Path) -> Result<Index, UsageError> {
    Index::open(data, &Cache::usual()).map_err(UsageError::of)
}

/// Returns the rules by which `m2t features` decodes `index` for the run.
fn decode_rules(run: &Path, index: &Index) -> anyhow::Result<DecodeRules> {
    let recipe = m2t_run_files::checkpoint_recipe(run);
    let (images, known) = recipe
        .map(|run| (run.images.corrected(), run.measured))
        .unwrap_or_default();
    let measured = survey::measure_ranges(index, &images)?;
    Ok(DecodeRules::new(&images, known.or(measured)))
}

fn address(index: &Index, rules: DecodeRules, image: usize) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    index.read_file(Sample(image as u64), &mut bytes)?;
    thumbnail::address(&Decoder::new(rules).picture(&bytes)?)
}

/// Returns the images that the rows of the features belong to. Images that cannot be decoded have no row.
fn images(features: &FeatureTable, index: &Index) -> Result<Index, UsageError> {
    let (theirs, ours) = (features.n() as u64, index.n_samples());
    let root = index.root().display();
    if theirs > ours || (features.files.is_empty() && theirs != ours) {
        refuse!(
            "--data {root} has {ours} images, but the features are of {theirs}; give the folder that they were computed from"
        );
    }
    if features.files.is_empty() {
        return Ok(index.clone());
    }
    let mut samples = (0..ours).map(Sample);
    let mut found = Vec::new();
    for file in &features.files {
        let Some(sample) = samples.find(|sample| index.entry(*sample).path() == Path::new(file)) else {
            refuse!(
                "--data {root} has no image {file}; give the folder that the features were computed from"
            );
        };
        found.push(sample);
    }
    Ok(index.pick(found.into_iter()))
}
