//! Recognises checkpoints in a run's folder that do not belong to the run, such as one that a user copied there.
//!
//! A checkpoint is foreign only if the run's records contradict it. A different `origin.run` is not enough, because a
//! restore from the mirror changes the run's ID.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::path::PathBuf;

use m2t_common::Recipe;
use m2t_common::protocol::manifest::{CheckpointName, Manifest};
use m2t_common::records::journal::JournalState;
use m2t_common::records::ledger::RunLedger;

use super::{CHECKPOINTS, CheckpointFolder};
use crate::journal::{self, JOURNAL, STATE};
use crate::{SEAL, Warnings, probe};

impl CheckpointFolder {
    /// Like [`Self::names`], without the checkpoints that the run's records contradict.
    pub fn own_names(&self) -> std::io::Result<Vec<CheckpointName>> {
        let foreign = self.foreign();
        let mut names = self.names()?;
        names.retain(|name| !foreign.contains_key(name));
        Ok(names)
    }

    /// Returns the checkpoints that the run's records contradict, each with the reason.
    pub(super) fn foreign(&self) -> BTreeMap<CheckpointName, &'static str> {
        let mut foreign = BTreeMap::new();
        let Some(records) = RunRecords::beside(self) else {
            return foreign;
        };

        for name in self.names().unwrap_or_default() {
            if let Ok(manifest) = self.manifest(&name)
                && let Some(reason) = records.contradiction(&manifest)
            {
                foreign.insert(name, reason);
            }
        }
        foreign
    }
}

/// The records that checkpoints are compared with. The comparison skips unreadable ones.
struct RunRecords {
    run: PathBuf,
    recipe: Option<Recipe>,
    ledger: RunLedger,
    is_finished: bool,
    journal: OnceCell<Option<JournalState>>,
}

impl RunRecords {
    fn beside(checkpoints: &CheckpointFolder) -> Option<Self> {
        let folder = std::path::absolute(checkpoints.folder()).ok()?;
        let run = folder.parent().filter(|_| folder.ends_with(CHECKPOINTS))?;

        let mut warnings = Warnings::default();
        let ledger = crate::account(run, &mut warnings);
        Some(Self {
            run: run.to_owned(),
            recipe: crate::recipe(run, &mut warnings).and_then(|record| record.recipe),
            is_finished: ledger.is_some() && run.join(SEAL).exists(),
            ledger: ledger.unwrap_or_default(),
            journal: OnceCell::new(),
        })
    }

    fn contradiction(&self, manifest: &Manifest) -> Option<&'static str> {
        if self.has_other_data(manifest) {
            Some("it was trained on another data set")
        } else if self.has_other_recipe(manifest) {
            Some("it was trained with another recipe")
        } else if self.is_finished && manifest.step > self.ledger.ledger.end() {
            Some("the run finished at an earlier step")
        } else if self.has_other_state(manifest) {
            Some("the run has other weights at that step")
        } else {
            None
        }
    }

    fn has_other_data(&self, manifest: &Manifest) -> bool {
        let own = &self.ledger;
        if own.n_samples == 0 || manifest.step <= own.ledger.imported() {
            return false;
        }

        match &manifest.origin {
            Some(origin) if !own.fingerprint.is_empty() => origin.data != own.fingerprint,
            // `n_samples` is 0 for imported weights without a data set.
            _ => ![0, own.n_samples].contains(&manifest.n_samples),
        }
    }

    fn has_other_recipe(&self, manifest: &Manifest) -> bool {
        // A checkpoint from a mirror or a backup may still have the schedule from before an extension.
        let is_before_extension = Some(&manifest.step) <= self.ledger.extended.last();
        let own = self.recipe.as_ref().filter(|_| !is_before_extension);
        own.is_some_and(|own| own.digest() != manifest.recipe_digest)
    }

    /// Runs with the same recipe and data differ if they began with other weights, or are elastic or timed.
    fn has_other_state(&self, manifest: &Manifest) -> bool {
        let origin = manifest.origin.as_ref();
        if origin.is_some_and(|origin| probe::require(&self.run, &origin.run).is_ok()) {
            return false;
        }

        let replay = || journal::replay(&self.run.join(STATE).join(JOURNAL)).ok();
        let journalled = self.journal.get_or_init(replay).as_ref();
        journalled.is_some_and(|journalled| journalled.rejects(manifest))
    }
}

#[cfg(test)]
mod tests;
