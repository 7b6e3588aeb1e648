//! Questions about encoders: pretrained weights, and the accuracy of features.

use std::io::IsTerminal;
use std::path::Path;
use std::process::Stdio;

use m2t_common::recipe::facts::Pretrained;
use m2t_common::{UsageError, usage};
use serde::Deserialize;

use crate::call::{Trainer, TrainerError};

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
        let mut command = self.command(["import", "--describe", "--encoder-only", "--", source]);
        let is_shown = std::io::stderr().is_terminal();
        if is_shown {
            command.stderr(Stdio::inherit());
        }
        self.json(&mut command).map_err(|error| match error {
            TrainerError::Failed(_) if is_shown => usage!("cannot begin with --init {source}"),
            error => usage!("--init: {error}"),
        })
    }

    /// Writes the run `to`, whose first checkpoint has the encoder of `source`. `recipe` is a file of JSON.
    pub fn import_encoder(&self, source: &str, recipe: &Path, to: &Path) -> Result<(), TrainerError> {
        let mut command = self.command(["import", "--encoder-only"]);
        command
            .arg("--recipe")
            .arg(recipe)
            .arg("--to")
            .arg(to)
            .args(["--", source]);
        self.text(&mut command).map(drop)
    }

    /// Runs `m2t-trainer knn` with these arguments.
    pub fn knn<'a>(&self, arguments: impl IntoIterator<Item = &'a str>) -> Result<KnnAccuracy, TrainerError> {
        self.json(self.command(["knn"]).args(arguments))
    }
}

/// Returns a value of `--init` that means the same in every folder.
pub fn weights_source(typed: &str) -> String {
    let path = std::path::absolute(typed)
        .ok()
        .filter(|_| Path::new(typed).exists());
    path.and_then(|path| path.to_str().map(str::to_owned))
        .unwrap_or_else(|| typed.to_owned())
}
