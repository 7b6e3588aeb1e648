//! Tells the core what checkpoints are on disk, and keeps their manifests up to date. The core decides which count.

use std::path::Path;

use m2t_common::protocol::manifest::{CheckpointName, MANIFEST_FILE, Manifest};
use m2t_common::protocol::report::{CheckpointCost, CheckpointReport};
use m2t_common::records::ownership::{Ownership, RunRecords};
use m2t_common::{Generation, Recipe, Step};
use m2t_coordinator_core::{CoreSettings, DiskState, FoundCheckpoint, Input, ResumeError, check_extension};
use m2t_run_files::checkpoints::{CheckpointDamage, CheckpointFolder, Listed, Listing, VerifyDepth};
use m2t_run_files::probe;

use crate::output::{DiskError, failed};

#[derive(Clone, Debug)]
pub(crate) struct Checkpoints {
    pub(crate) folder: CheckpointFolder,
}

/// Whether a run's checkpoints may have a shorter schedule than its recipe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Schedule {
    Same,
    Extended,
}

impl Checkpoints {
    pub(crate) fn of(output: &Path) -> Self {
        let folder = CheckpointFolder::of(output);
        Self { folder }
    }

    pub(crate) fn list(&self, records: &RunRecords<'_>) -> Result<Listing, DiskError> {
        let listing = self.folder.list_by(records);
        listing.map_err(failed("read", self.folder.folder()))
    }

    /// Verifies the run's checkpoints, the newest complete one by checksum. Refuses another recipe than theirs.
    pub(crate) fn scan(
        &self,
        listing: &Listing,
        recipe: &Recipe,
        schedule: Schedule,
    ) -> Result<DiskState, ResumeError> {
        let mut facts = DiskState::default();
        for listed in listing.0.iter().rev() {
            let name = listed.name.clone();
            let adopted = adoptable(listed, recipe).filter(|_| schedule == Schedule::Extended);
            let recipe = adopted.map_or(recipe, |manifest| &manifest.recipe);
            match (listed.ownership, &listed.manifest) {
                (Ownership::Foreign(reason), _) => {
                    facts.damaged.push((name, reason.to_string()));
                    continue;
                }
                // The recipe comes first: a folder of another run is refused, not reported as damaged.
                (Ownership::Own, Some(manifest)) => {
                    ResumeError::check(recipe, &manifest.recipe)?;
                    if manifest.chain.is_some() {
                        facts.chained = facts.chained.max(name.step());
                    }
                }
                _ => {}
            }

            let depth = if facts.found.is_empty() {
                VerifyDepth::Bytes
            } else {
                VerifyDepth::Sizes
            };
            match self.folder.inspect(&name, recipe, depth) {
                Ok(manifest) => facts.found.push(found(name, manifest)),
                Err(damage) => facts.damaged.push((name, damage.to_string())),
            }
        }

        facts.found.reverse();
        Ok(facts)
    }

    /// Verifies a reported checkpoint byte by byte, and that its state digest is the reported one.
    pub(crate) fn verify(&self, report: &CheckpointReport, recipe: &Recipe) -> Result<(), CheckpointDamage> {
        let manifest = self.folder.inspect(&report.name, recipe, VerifyDepth::Bytes)?;
        let found = &manifest.state_digest;
        let reported = &report.state_digest;
        if found != reported {
            let problem = format!("its state digest is {found}, but {reported} was reported");
            return Err(problem.into());
        }
        Ok(())
    }

    pub(crate) fn set_aside(&self, name: &CheckpointName) {
        if let Err(error) = self.folder.set_aside(name) {
            tracing::warn!("could not rename the damaged checkpoint {name}: {error}; rename it by hand");
        }
    }

    /// Sets aside the checkpoint that `generation` wrote, unless a later one has replaced it.
    pub(crate) fn set_aside_late(&self, name: &CheckpointName, generation: Generation) {
        let origin = self
            .folder
            .manifest(name)
            .ok()
            .and_then(|manifest| manifest.origin);
        if origin.is_none_or(|origin| origin.generation <= generation) {
            self.set_aside(name);
        }
    }

    pub(crate) fn set_aside_after(&self, after: Step) {
        let listing = self.folder.list_by_ledger().unwrap_or_else(|error| {
            tracing::warn!(
                "could not list the checkpoints: {error}; remove those after step {after} by hand"
            );
            Listing::default()
        });

        for name in listing.own_and_undone().iter().filter(|name| name.step() > after) {
            self.set_aside(name);
        }
    }

    /// Writes the recipe of an extended run into the manifests of its own checkpoints.
    pub(crate) fn adopt(&self, listing: &Listing, recipe: &Recipe) -> Result<(), DiskError> {
        for manifest in listing.0.iter().filter_map(|listed| adoptable(listed, recipe)) {
            self.replace_manifest(&Manifest {
                recipe: Recipe {
                    measured: manifest.recipe.measured,
                    ..recipe.clone()
                },
                recipe_digest: recipe.digest(),
                ..manifest.clone()
            })?;
        }
        Ok(())
    }

    /// Returns the manifests that lack the head of the hash chain, oldest first.
    pub(crate) fn unchained(&self) -> Vec<Manifest> {
        let mut manifests = Vec::new();
        for listed in self.folder.list_by_ledger().unwrap_or_default().0 {
            if !listed.ownership.is_foreign()
                && let Some(manifest) = listed.manifest
                && manifest.chain.is_none()
                && manifest.step == listed.name.step()
            {
                manifests.push(manifest);
            }
        }
        manifests
    }

    pub(crate) fn replace_manifest(&self, manifest: &Manifest) -> Result<(), DiskError> {
        let checkpoint = self.folder.path(&CheckpointName::new(manifest.step));
        let replaced = self.folder.replace_manifest(manifest);
        replaced.map_err(failed("write", &checkpoint.join(MANIFEST_FILE)))
    }
}

/// Returns the manifest of one of the run's own checkpoints, if it differs from `recipe` in the schedule at most.
fn adoptable<'a>(listed: &'a Listed, recipe: &Recipe) -> Option<&'a Manifest> {
    let manifest = listed.manifest.as_ref()?;
    let is_own = listed.ownership == Ownership::Own && manifest.step == listed.name.step();
    (is_own && check_extension(recipe, &manifest.recipe).is_ok()).then_some(manifest)
}

/// Returns the measures in a checkpoint's manifest for the core, if it has any.
pub(crate) fn measures(name: &CheckpointName, output: &Path) -> Option<Input> {
    let measures = CheckpointFolder::of(output).manifest(name).ok()?.measures;
    let name = name.clone();
    (!measures.is_empty()).then_some(Input::CheckpointMeasures { name, measures })
}

/// Verifies a checkpoint for the core. One that cannot be read is damaged only if the output folder is there.
pub(crate) fn verdict(report: CheckpointReport, settings: &CoreSettings) -> Input {
    let Err(damage) = Checkpoints::of(&settings.output).verify(&report, &settings.recipe) else {
        return Input::CheckpointVerified(report);
    };

    let name = report.name;
    match probe::require(&settings.output, &settings.probe) {
        Ok(()) => {
            let problem = damage.to_string();
            Input::CheckpointBroken { name, problem }
        }
        Err(error) => {
            let problem = format!("cannot read {}: {error}", settings.output.display());
            Input::FolderUnreadable { name, problem }
        }
    }
}

pub(crate) fn found(name: CheckpointName, manifest: Manifest) -> FoundCheckpoint {
    FoundCheckpoint {
        report: CheckpointReport {
            name,
            step: manifest.step,
            state_digest: manifest.state_digest,
            is_fallback: false,
            cost: CheckpointCost::default(),
        },
        n_samples: manifest.n_samples,
        origin: manifest.origin,
    }
}

#[cfg(test)]
mod tests;
