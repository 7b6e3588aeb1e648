//! `seal.b3`: the checksums of a finished run's records, in the format of `b3sum`.
//!
//! The seal covers what the hash chain does not, such as events and placements. The manifests in it cover the
//! weights. The seal's own digest is in the journal and in the coordinator's log.

use std::io;
use std::path::Path;

use m2t_common::protocol::manifest::MANIFEST_FILE;
use m2t_common::records::branch::BRANCH_FILE;
use m2t_common::records::ledger::{LEDGER_FILE, SAMPLES_FILE};

use crate::checkpoints::{CHECKPOINTS, CheckpointFolder, checksum};
use crate::{EVALUATIONS, EVENTS, METRICS, RECIPE, SEAL, TRAIN_LOG, if_found};

pub(crate) const RECORDS: [&str; 8] = [
    RECIPE,
    LEDGER_FILE,
    METRICS,
    TRAIN_LOG,
    EVENTS,
    EVALUATIONS,
    SAMPLES_FILE,
    BRANCH_FILE,
];

/// The text of a seal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Seal(pub String);

impl Seal {
    /// Computes the seal of the files that are in `run` now.
    pub fn compute(run: &Path) -> io::Result<Self> {
        let checkpoints = CheckpointFolder::of(run).list_by_ledger()?.of_any_owner();
        let manifests = checkpoints
            .iter()
            .map(|name| format!("{CHECKPOINTS}/{name}/{MANIFEST_FILE}"));

        let mut text = String::new();
        for file in RECORDS.map(str::to_owned).into_iter().chain(manifests) {
            if let Some(checksum) = if_found(checksum(&run.join(&file)))? {
                text += &format!("{checksum}  {file}\n");
            }
        }
        Ok(Self(text))
    }

    /// Reads the seal of `run`; `None` if the run has none.
    pub fn read(run: &Path) -> io::Result<Option<Self>> {
        Ok(if_found(std::fs::read_to_string(run.join(SEAL)))?.map(Self))
    }

    pub fn digest(&self) -> String {
        blake3::hash(self.0.as_bytes()).to_hex().to_string()
    }

    /// Names the first file that is not as sealed. `found` is the seal of the present files.
    pub fn difference(&self, found: &Self) -> Option<String> {
        let of_file = |(_, file): (&str, &str)| match (self.checksum(file), found.checksum(file)) {
            (None, _) => Some(format!("{file} is not listed in {SEAL}")),
            (_, None) => Some(format!("{file} is listed in {SEAL}, but is missing")),
            (sealed, found) if sealed == found => None,
            _ => Some(format!("{file} does not match its checksum in {SEAL}")),
        };
        let first = found.entries().chain(self.entries()).find_map(of_file);
        first.or_else(|| (self != found).then(|| format!("{SEAL} was changed")))
    }

    /// `file` is a path in the output folder.
    pub fn checksum(&self, file: &str) -> Option<&str> {
        self.entries()
            .find_map(|(checksum, name)| (name == file).then_some(checksum))
    }

    fn entries(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.lines().filter_map(|line| line.split_once("  "))
    }
}
