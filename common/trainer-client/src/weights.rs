//! Questions about encoders: pretrained weights, frozen teachers, and the accuracy of features.

use std::ffi::OsStr;
use std::io::IsTerminal;
use std::path::Path;
use std::process::{Command, Stdio};

use m2t_common::protocol::sample_features::{SampleFeatures, SampleRequest};
use m2t_common::recipe::TeacherFacts;
use m2t_common::recipe::facts::Pretrained;
use m2t_common::{UsageError, usage};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::call::{Trainer, TrainerError};

const IMPORT: [&str; 3] = ["import", "--encoder-only", "--for-init"];
/// Keeps an import to the hub's cache.
const OFFLINE: &str = "HF_HUB_OFFLINE";

/// The answer of `m2t-trainer knn`.
#[derive(Clone, Copy, Debug, Deserialize)]
pub struct KnnAccuracy {
    pub top1: f64,
    pub standard_error: f64,
    /// Number of held-out images.
    pub n: u64,
}

/// The images of a run that has not begun. One that has begun owns its teacher, and needs no such check.
#[derive(Clone, Copy)]
pub struct NewImages<'a> {
    pub data: &'a Path,
    /// The folder of the run that it continues.
    pub earlier: Option<&'a Path>,
}

/// Fetches and reads the models that a run begins with. A terminal shows the progress of a download.
///
/// `m2t` links the code for that, and other programs ask a [`Trainer`].
pub trait WeightsReader {
    /// Reads the weights of `--init`.
    fn describe_weights(&self, source: &str) -> Result<Pretrained, UsageError>;

    /// Reads the model of `--distill`. A file of features must have a row for each of the `images`.
    fn describe_teacher(
        &self,
        source: &str,
        images: Option<NewImages<'_>>,
    ) -> Result<TeacherFacts, UsageError>;
}

impl WeightsReader for Trainer {
    fn describe_weights(&self, source: &str) -> Result<Pretrained, UsageError> {
        let mut command = self.reader(IMPORT);
        command.args(["--describe", "--", source]);
        self.describe(command, "--init", source)
    }

    fn describe_teacher(
        &self,
        source: &str,
        images: Option<NewImages<'_>>,
    ) -> Result<TeacherFacts, UsageError> {
        let mut command = self.reader(["teacher"]);
        if let Some(NewImages { data, earlier }) = images {
            command.arg("--data").arg(data);
            if let Some(folder) = earlier {
                command.arg("--earlier").arg(folder);
            }
        }
        command.args(["--", source]);
        self.describe(command, "--distill", source)
    }
}

impl Trainer {
    /// Writes the teacher's file into `folder`, if the model of `source` has this `digest`.
    pub fn copy_teacher(
        &self,
        source: &str,
        digest: &str,
        folder: &Path,
    ) -> Result<TeacherFacts, TrainerError> {
        let mut command = self.reader(["teacher", "--digest", digest, "--to"]);
        self.json(command.arg(folder).args(["--", source]))
    }

    /// Runs a `command` that reads the `source` of an `option`. A terminal shows its progress and its errors.
    fn describe<T: DeserializeOwned>(
        &self,
        mut command: Command,
        option: &str,
        source: &str,
    ) -> Result<T, UsageError> {
        let is_shown = std::io::stderr().is_terminal();
        if is_shown {
            command.stderr(Stdio::inherit());
        }

        self.json(&mut command).map_err(|error| match error {
            TrainerError::Failed(_) if is_shown => usage!("cannot begin with {option} {source}"),
            error => usage!("{option}: {error}"),
        })
    }

    /// Writes the run `to`, whose first checkpoint has the encoder of `source`. `recipe` is a file of JSON.
    pub fn import_encoder(&self, source: &str, recipe: &Path, to: &Path) -> Result<(), TrainerError> {
        self.text(&mut self.import_to(source, recipe, to)).map(drop)
    }

    /// Like [`Self::import_encoder`], with the network, the normalisation and the image size of the weights themselves.
    pub fn import_as_it_is(&self, source: &str, to: &Path) -> Result<(), TrainerError> {
        let mut command = self.reader(IMPORT);
        self.text(command.arg("--to").arg(to).args(["--", source]))
            .map(drop)
    }

    /// Like [`Self::import_encoder`], but without the network.
    pub fn import_encoder_offline(&self, source: &str, recipe: &Path, to: &Path) -> Result<(), TrainerError> {
        self.text(self.import_to(source, recipe, to).env(OFFLINE, "1"))
            .map(drop)
    }

    pub fn sample_features(&self, request: &SampleRequest) -> Result<SampleFeatures, TrainerError> {
        // A path may not be UTF-8.
        let request =
            serde_json::to_string(request).map_err(|error| TrainerError::Failed(error.to_string()))?;
        self.json(&mut self.command(["sample-features", &request]))
    }

    /// Like [`Self::describe_weights`], but without a word and without the network.
    pub fn describe_weights_offline(&self, source: &str) -> Result<Pretrained, TrainerError> {
        let mut command = self.reader(IMPORT);
        self.json(command.args(["--describe", "--", source]).env(OFFLINE, "1"))
    }

    /// Tries a forward pass in float16 on the CPU, with weights that were fetched before.
    pub fn fits_float16(&self, source: &str, pixels: u32) -> Result<bool, TrainerError> {
        self.json(
            self.command(["fits-float16", "--", source, &pixels.to_string()])
                .env(OFFLINE, "1"),
        )
    }

    /// Runs `m2t-trainer knn` with these arguments.
    pub fn knn<'a>(&self, arguments: impl IntoIterator<Item = &'a str>) -> Result<KnnAccuracy, TrainerError> {
        self.json(self.command(["knn"]).args(arguments))
    }

    /// Runs `m2t-trainer probe` with these arguments, and returns its pictures of masks.
    pub fn mask_pictures(&self, arguments: &[&OsStr]) -> Result<serde_json::Value, TrainerError> {
        let mut command = self.command(["probe", "--masks", "--pictures", "--threads", "all"]);
        let answer: serde_json::Value = self.json(command.args(arguments))?;
        Ok(answer["pictures"].clone())
    }

    fn import_to(&self, source: &str, recipe: &Path, to: &Path) -> Command {
        let mut command = self.reader(IMPORT);
        command.arg("--recipe").arg(recipe).arg("--to").arg(to);
        command.args(["--", source]);
        command
    }
}
