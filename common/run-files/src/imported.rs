//! Records in a run's folder from which file it was imported, so that model cards can name the origin.

use std::fs;
use std::path::Path;

use serde::{Deserialize, Serialize};

pub(crate) const FILE: &str = "imported.json";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportRecord {
    pub file: String,
    /// The name of a model as it was typed, or an absolute path. Empty in the records of earlier releases.
    #[serde(default)]
    pub source: String,
    pub blake3: String,
    /// Description of the file's content.
    pub held: String,
    /// Side of the images that the weights were made for, if the source states it.
    #[serde(default)]
    pub pixels: Option<u32>,
    /// The source's network and normalisation, as for `--set`.
    #[serde(default)]
    pub sets: Vec<String>,
    /// What was imported, initialised and left out, one sentence each.
    pub summary: Vec<String>,
    #[serde(default)]
    pub warnings: Vec<String>,
}

impl ImportRecord {
    /// Reads the record from a run's output folder; `None` if the run was not imported.
    pub fn of(run: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(run.join(FILE)).ok()?).ok()
    }
}
