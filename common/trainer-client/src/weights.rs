//! Questions about encoders: pretrained weights, and the accuracy of features.

use std::ffi::OsStr;
use std::io::IsTerminal;
use std::path::Path;
use std::process::{Command, Stdio};

use m2t_common::protocol::sample_features::{SampleFeatures, SampleRequest};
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

impl Trainer {
    /// Fetches and reads the weights of `--init`. A terminal shows the progress of a download.
    pub fn describe_weights(&self, source: &str) -> Result<Pretrained, UsageError> {
        let mut command = self.reader(IMPORT);
        command.args(["--describe", "--", source]);
        self.describe(command, "--init", source)
    }

    /// Runs a `command` that reads the `source` of an `option`. A terminal shows its progress and its errors.
    pub(crate) fn describe<T: DeserializeOwned>(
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
        let mut command = self.command(IMPORT);
        command.arg("--recipe").arg(recipe).arg("--to").arg(to);
        command.args(["--", source]);
        command
    }
}

/// Whether a value of `--init` names a path that exists, with or without options behind it.
pub fn is_on_disk(source: &str) -> bool {
    let ends = source.match_indices('#').map(|(at, _)| at);
    ends.chain([source.len()])
        .any(|end| Path::new(&source[..end]).exists())
}

/// Returns a value of `--init` that means the same in every folder.
pub fn weights_source(typed: &str) -> String {
    let path = std::path::absolute(typed).ok().filter(|_| is_on_disk(typed));
    path.and_then(|path| path.to_str().map(str::to_owned))
        .unwrap_or_else(|| typed.to_owned())
}
