//! The format of a mirror.
//!
//! | object | content |
//! | --- | --- |
//! | `mirror.json` | a [`Head`] |
//! | `records/HASH` | a segment of a file, named by its BLAKE3 hash, so that only a file's new end is uploaded |
//! | `checkpoints/step-N/…` | as in the output folder |

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use m2t_common::manifest::{CheckpointName, MANIFEST_FILE, STATE_FILE};
use m2t_run_files::checkpoints::CHECKPOINTS;
use serde::{Deserialize, Serialize};

pub(super) const HEAD: &str = "mirror.json";
pub(super) const FORMAT: u32 = 1;
pub(super) const RECORDS: &str = "records";
/// The journal's records, one per line.
pub(super) const JOURNAL: &str = "journal.jsonl";
pub(super) const SEGMENT_BYTES: u64 = 4 << 20;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Head {
    pub(super) format: u32,
    /// `None` if no coordinator works on the mirror.
    pub(super) holder: Option<Holder>,
    /// `None` before the first copy.
    pub(super) snapshot: Option<Snapshot>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Holder {
    /// Identifies its output folder.
    pub(super) folder: String,
    /// Identifies its process.
    pub(super) instance: String,
    pub(super) host: String,
    /// Interval at which it writes the head.
    pub(super) beat: Duration,
    /// Makes every version of the head differ.
    pub(super) n_writes: u64,
}

/// The run at one moment.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Snapshot {
    /// Identifies the output folder of which this is a copy.
    pub(super) folder: String,
    /// The hashes of each file's segments, by its path in the output folder. Manifests are among the files.
    pub(super) files: BTreeMap<String, Vec<String>>,
    pub(super) checkpoints: BTreeSet<CheckpointName>,
}

impl Snapshot {
    /// Returns the names of all its objects.
    pub(super) fn objects(&self) -> BTreeSet<String> {
        let segments = self.files.values().flatten().map(|hash| segment(hash));
        let files = |name| [STATE_FILE, MANIFEST_FILE].map(|file| in_checkpoint(name, file));
        segments.chain(self.checkpoints.iter().flat_map(files)).collect()
    }

    pub(super) fn digest(&self) -> String {
        let json = serde_json::to_vec(self).expect("a snapshot is plain data");
        blake3::hash(&json).to_hex().to_string()
    }
}

pub(super) fn segment(hash: &str) -> String {
    format!("{RECORDS}/{hash}")
}

pub(super) fn in_checkpoint(name: &CheckpointName, file: &str) -> String {
    format!("{CHECKPOINTS}/{name}/{file}")
}
