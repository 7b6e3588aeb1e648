//! Lists the checkpoints in a folder, each with whose it is. There is no other way to list them.

use std::path::{Path, PathBuf};
use std::{fs, io};

use m2t_common::protocol::manifest::{CheckpointName, Manifest};
use m2t_common::records::ownership::{Ownership, Provenance, RunRecords};

use super::{CHECKPOINTS, CheckpointFolder};
use crate::journal::{self, JOURNAL, STATE};
use crate::probe::PROBE;
use crate::{SEAL, Warnings, if_found};

/// The checkpoints in a folder, oldest first.
#[derive(Debug, Default)]
pub struct Listing(pub Vec<Listed>);

#[derive(Debug)]
pub struct Listed {
    pub name: CheckpointName,
    /// `None` if it cannot be read. The checkpoint then counts as the run's own, and as damaged.
    pub manifest: Option<Manifest>,
    pub ownership: Ownership,
}

impl Listing {
    /// Returns the checkpoints that count.
    pub fn own(self) -> Vec<CheckpointName> {
        self.names_where(|ownership| ownership == Ownership::Own)
    }

    pub fn own_and_undone(self) -> Vec<CheckpointName> {
        self.names_where(|ownership| !ownership.is_foreign())
    }

    /// For work on the folder as a whole, such as its seal.
    pub fn of_any_owner(self) -> Vec<CheckpointName> {
        self.names_where(|_| true)
    }

    fn names_where(self, is_wanted: fn(Ownership) -> bool) -> Vec<CheckpointName> {
        let wanted = self.0.into_iter().filter(|listed| is_wanted(listed.ownership));
        wanted.map(|listed| listed.name).collect()
    }
}

impl CheckpointFolder {
    /// Compares the checkpoints with all records of their run that can be read.
    pub fn list(&self) -> io::Result<Listing> {
        let replay = |run: PathBuf| journal::replay(&run.join(STATE).join(JOURNAL)).ok();
        let journalled = self.run().and_then(replay);
        self.list_by(&RunRecords {
            journal: journalled.as_ref(),
            ..self.records()
        })
    }

    /// Like [`Self::list`], without the cost of reading the journal. It knows only the states of recent checkpoints.
    pub fn list_by_ledger(&self) -> io::Result<Listing> {
        self.list_by(&self.records())
    }

    pub fn list_by(&self, records: &RunRecords<'_>) -> io::Result<Listing> {
        let mut all = Vec::new();
        for entry in if_found(fs::read_dir(&self.folder))?.into_iter().flatten() {
            if let Some(name) = entry?.file_name().to_str().and_then(CheckpointName::parse) {
                all.push(Listed {
                    manifest: self.manifest(&name).ok(),
                    ownership: Ownership::Own,
                    name,
                });
            }
        }
        all.sort_by_key(|listed| listed.name.step());

        let manifests = all.iter().flat_map(|listed| &listed.manifest);
        let owners = records.classify(&Vec::from_iter(manifests.map(Provenance::from)));
        let readable = all.iter_mut().filter(|listed| listed.manifest.is_some());
        for (listed, ownership) in readable.zip(owners) {
            listed.ownership = ownership;
        }
        Ok(Listing(all))
    }

    pub(super) fn is_sealed(&self) -> bool {
        self.run().is_some_and(|run| run.join(SEAL).exists())
    }

    fn run(&self) -> Option<PathBuf> {
        let folder = std::path::absolute(&self.folder).ok()?;
        let run = folder.parent().filter(|_| folder.ends_with(CHECKPOINTS));
        run.map(Path::to_owned)
    }

    fn records(&self) -> RunRecords<'static> {
        let Some(run) = self.run() else {
            return RunRecords::default();
        };

        let mut warnings = Warnings::default();
        let ledger = crate::account(&run, &mut warnings);
        let recipe = crate::recipe(&run, &mut warnings).and_then(|record| record.recipe);
        RunRecords {
            id: fs::read_to_string(run.join(PROBE)).unwrap_or_default(),
            recipe: recipe.map(|recipe| recipe.digest()),
            is_finished: ledger.is_some() && self.is_sealed(),
            ledger: ledger.unwrap_or_default(),
            journal: None,
        }
    }
}

#[cfg(test)]
mod tests;
