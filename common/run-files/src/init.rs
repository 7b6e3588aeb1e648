//! `init.json`: the pretrained weights with which a run began, and the keys that `--init` set for them.

use std::path::Path;

use m2t_common::{UsageError, usage};
use serde::{Deserialize, Serialize};

pub const INIT: &str = "init.json";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitRecord {
    /// The value of `--init`; a path is absolute.
    pub source: String,
    /// Of the file with the weights.
    pub blake3: String,
    /// Keys for the weights, as values of `--set`. They count whenever the run continues, unless the user sets them.
    pub sets: Vec<String>,
}

impl InitRecord {
    /// Reads the record of the run in `folder`; `None` if it began without `--init`.
    pub fn of(folder: &Path) -> Result<Option<Self>, UsageError> {
        let path = folder.join(INIT);
        if !path.exists() {
            return Ok(None);
        }
        let read = std::fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        read.map(Some).map_err(|error| {
            usage!(
                "cannot read {}: {error}; restore the file, or use another output folder",
                path.display()
            )
        })
    }
}
