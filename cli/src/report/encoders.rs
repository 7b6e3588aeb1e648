//! The features of a sample of images, by the encoder with which a run began and by its newest.
//!
//! Runs delete the checkpoint of step 0. Random weights then follow from the recipe, and pretrained ones are imported
//! again if their source is unchanged. That needs no network.

use std::ffi::OsStr;
use std::path::Path;

use anyhow::{Context, bail, ensure};
use m2t_common::protocol::manifest::CheckpointName;
use m2t_common::protocol::sample_features::{PatchPictures, SampleEncoder, SampleRequest};
use m2t_common::recipe::sampler::Sample;
use m2t_common::{Recipe, Step};
use m2t_run_files::checkpoints::{self, CheckpointFolder};
use m2t_run_files::{InitRecord, imported_weights};
use m2t_trainer_client::Trainer;
use serde_json::Value;

use super::features::FeatureTable;
use super::images::RunImages;
use super::run::RunReport;

/// The sample has about so many pixels, which takes seconds on a processor, within the limits below.
const PIXELS: u64 = 200 * 224 * 224;
const FEWEST_IMAGES: u64 = 100;
const MOST_IMAGES: u64 = 500;
/// Images that are shown beside their patch features.
const N_PICTURED: u64 = 6;

pub(super) struct Compared {
    /// The image of each row of the features.
    pub(super) samples: Vec<Sample>,
    pub(super) end: FeatureTable,
    /// Of the checkpoint that `end` comes from, if it is known.
    pub(super) step: Option<Step>,
    pub(super) start: Option<FeatureTable>,
    /// By the newest encoder, and then by that of the start.
    pub(super) patches: Vec<PatchPictures>,
}

/// Whether the encoder of the start is wanted, too, and with it pictures of patch features.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Wanted {
    End,
    StartAndEnd,
}

/// Fails without the newest encoder. Adds a warning to the run if that of the start is missing.
pub(super) fn compare(run: &mut RunReport, images: &RunImages, wanted: Wanted) -> anyhow::Result<Compared> {
    let newest = crate::find_checkpoint(&run.folder);
    ensure!(checkpoints::is_checkpoint(&newest), "the run has no checkpoint");
    let step = checkpoints::read_manifest(&newest)
        .ok()
        .map(|manifest| manifest.step);

    let trainer = Trainer::installed()?;
    let scratch = tempfile::tempdir().context("could not create a temporary folder")?;
    let mut encoders = vec![SampleEncoder::Checkpoint(newest)];
    let mut no_start = None;
    if wanted == Wanted::StartAndEnd && step != Some(Step(0)) {
        match first_encoder(&trainer, run, &images.recipe, scratch.path()) {
            Ok(first) => encoders.push(first),
            Err(error) => no_start = Some(format!("{error:#}")),
        }
    }

    let n_images =
        (PIXELS / u64::from(images.recipe.training.pixels).pow(2).max(1)).clamp(FEWEST_IMAGES, MOST_IMAGES);
    let pictured = match wanted {
        Wanted::End => Vec::new(),
        Wanted::StartAndEnd => images.some(N_PICTURED),
    };
    let answer = trainer.sample_features(&SampleRequest {
        recipe: images.recipe.clone(),
        data: images.data.clone(),
        facts: images.index.facts(),
        run: run.folder.clone(),
        samples: images.some(n_images).iter().map(|sample| sample.0).collect(),
        pictured: pictured.iter().map(|sample| sample.0).collect(),
        encoders,
    })?;

    let samples: Vec<Sample> = answer.samples.into_iter().map(Sample).collect();
    ensure!(
        !samples.is_empty(),
        "none of a sample of the images can be decoded"
    );

    let index = images.index.pick(samples.iter().copied());
    let table =
        |rows: Result<Vec<f32>, String>| FeatureTable::of_images(rows.map_err(anyhow::Error::msg)?, &index);
    let mut tables = answer.features.into_iter().map(table);
    let end = tables.next().context("the trainer gave no features")??;
    let start = tables.next().transpose().unwrap_or_else(|error| {
        no_start = Some(format!("{error:#}"));
        None
    });

    if let Some(reason) = no_start {
        run.warnings
            .add(format!("The neighbours at the start are missing: {reason}."));
    }
    Ok(Compared {
        samples,
        end,
        step,
        start,
        patches: answer.pictures,
    })
}

fn first_encoder(
    trainer: &Trainer,
    run: &RunReport,
    recipe: &Recipe,
    scratch: &Path,
) -> anyhow::Result<SampleEncoder> {
    let first = |folder: &Path| CheckpointFolder::of(folder).path(&CheckpointName::new(Step(0)));
    if checkpoints::is_checkpoint(&first(&run.folder)) {
        return Ok(SampleEncoder::Checkpoint(first(&run.folder)));
    }

    let Some(InitRecord { source, blake3, .. }) = InitRecord::of(&run.folder)? else {
        let in_ledger = run
            .account
            .as_ref()
            .and_then(|account| account.initial_weights.clone());
        return match in_ledger.or_else(|| imported_weights(&run.folder)) {
            Some(weights) => bail!(
                "the checkpoint that m2t import made of {} is deleted",
                weights.source
            ),
            None => Ok(SampleEncoder::Random),
        };
    };

    let file = scratch.join("recipe.json");
    let to = scratch.join("run");
    std::fs::write(&file, serde_json::to_vec(recipe)?).context("could not write a temporary file")?;
    trainer.import_encoder_offline(source.as_str(), &file, &to)?;
    let is_same = imported_weights(&to).is_some_and(|now| now.blake3 == blake3);
    ensure!(is_same, "{source} has changed since the run began");
    Ok(SampleEncoder::Checkpoint(first(&to)))
}

/// Feature maps and predicted masks of a few held-out images, by the encoder with which a run began and by its newest.
#[derive(serde::Serialize)]
pub(super) struct MaskRows {
    /// Name of the run.
    name: String,
    start: Option<Value>,
    end: Value,
}

impl MaskRows {
    /// Fails without the newest encoder. Adds a warning to the run if that of the start is missing.
    pub(super) fn of(run: &mut RunReport, images: &RunImages) -> anyhow::Result<Self> {
        let trainer = Trainer::installed()?;
        let newest = crate::find_checkpoint(&run.folder);
        let end = draw(&trainer, &newest, "teacher", images)?;

        let scratch = tempfile::tempdir().context("could not create a temporary folder")?;
        let start =
            first_encoder(&trainer, run, &images.recipe, scratch.path()).and_then(|first| match first {
                SampleEncoder::Checkpoint(folder) => draw(&trainer, &folder, "teacher", images),
                SampleEncoder::Random => draw(&trainer, &newest, "random", images),
            });
        if let Err(error) = &start {
            run.warnings
                .add(format!("The masks at the start are missing: {error:#}."));
        }

        Ok(Self {
            name: run.name.clone(),
            start: start.ok(),
            end,
        })
    }
}

fn draw(trainer: &Trainer, checkpoint: &Path, side: &str, images: &RunImages) -> anyhow::Result<Value> {
    let val = images.recipe.run.named_held_out(images.index.root());
    let mut arguments = Vec::from(["--side", side, "--data"].map(OsStr::new));
    arguments.push(images.data.as_os_str());
    if let Some(val) = val.as_ref().filter(|_| images.are_own) {
        arguments.extend([OsStr::new("--val"), val.as_os_str()]);
    }

    arguments.extend([OsStr::new("--"), checkpoint.as_os_str()]);
    Ok(trainer.mask_pictures(&arguments)?)
}
