//! Feature maps and predicted masks of a few held-out images, by the encoder with which a run began and by its newest.

use std::ffi::OsStr;
use std::path::Path;

use anyhow::Context;
use m2t_common::protocol::sample_features::SampleEncoder;
use m2t_trainer_client::Trainer;
use serde_json::Value;

use super::encoders::first_encoder;
use super::images::RunImages;
use super::run::RunReport;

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
