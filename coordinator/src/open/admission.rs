//! Compares a start with the run's journal and checkpoints. The journal gets its records only after the last refusal.

use m2t_common::records::journal::JournalState;
use m2t_common::records::ownership::RunRecords;
use m2t_common::{Recipe, Step, UsageError};
use m2t_coordinator_core::{Core, CoreSettings, DiskState, JournalRecord, check_position};
use m2t_decision::RunSetup;
use m2t_run_files::checkpoints::Listing;
use m2t_run_files::data_lists;

use super::result::{self, Fallback};
use crate::checkpoints::{Checkpoints, Schedule};
use crate::journal::Journal;
use crate::output::OutputFolder;
use crate::{Args, init, teacher};

/// A start that fits the run.
pub(super) struct Admission {
    pub(super) core: Core,
    disk: DiskState,
    listing: Listing,
    schedule: Schedule,
    /// The records with which a finished run trains again.
    reopening: Vec<JournalRecord>,
    /// If no step has run yet, changed options replace the stored recipe.
    replaces_recipe: bool,
    renews_images: bool,
}

impl Admission {
    /// `last_step` is that of the metrics. Once the recipe is accepted, it provides the teacher and the first checkpoint.
    pub(super) fn of(
        mut records: Vec<JournalRecord>,
        settings: &CoreSettings,
        setup: &RunSetup,
        args: &Args,
        last_step: Step,
    ) -> anyhow::Result<Self> {
        let recipe = &settings.recipe;
        let checkpoints = Checkpoints::of(&settings.output);
        // The run is still as it ended, so an extension cannot make a later checkpoint look like its own.
        let as_ended = JournalState::of(&records);
        let list = || checkpoints.list(&RunRecords::of_journal(&as_ended, &settings.probe));

        let mut listing = list()?;
        let fallback = match setup.init {
            Some(_) if !init::has_whole_checkpoint(&settings.output)? => Fallback::Import,
            _ => Fallback::Checkpoints,
        };
        let reopening = result::reopening(&records, &listing, fallback, settings, args)?;
        records.extend_from_slice(&reopening);

        let journalled = JournalState::of(&records);
        let has_other_recipe =
            (journalled.recipe.as_ref()).is_some_and(|then| !recipe.differences(then).is_empty());
        let replaces_recipe = last_step == Step(0) && !journalled.has_begun() && has_other_recipe;
        if replaces_recipe {
            // The last generation may not have ended, for example after a crash.
            records.push(JournalRecord::Ended);
        }
        let core = Core::new(settings.clone(), records).map_err(result::refusal(settings))?;

        teacher::provide(setup, &settings.output)?;
        if setup.owns_encoder && core.finished().is_none() {
            teacher::provide_encoder(recipe, &settings.output)?;
        }
        match (&setup.init, fallback) {
            (Some(record), Fallback::Import) => {
                init::import(record, setup.start.weights.as_ref(), recipe, &settings.output)?;
                listing = list()?;
            }
            (Some(record), Fallback::Checkpoints) => init::keep(record, &settings.output)?,
            (None, _) => {}
        }

        // A checkpoint from the mirror may be older than the extension.
        let is_extended = core.finished().is_none() && !journalled.extended.is_empty();
        let schedule = if is_extended {
            Schedule::Extended
        } else {
            Schedule::Same
        };
        let mut disk = checkpoints
            .scan(&listing, recipe, schedule)
            .map_err(result::refusal(settings))?;
        check_position(&journalled, &disk, recipe).map_err(UsageError::of)?;
        disk.metrics = last_step;

        // Workers that are still attached would not offer their inventories again.
        let renews_images = last_step.max(journalled.ledger.end()) == Step(0)
            && journalled.inherited.is_none()
            && journalled.roster.attached.is_empty()
            && !journalled.rollbacks.has_any();
        Ok(Self {
            core,
            disk,
            listing,
            schedule,
            reopening,
            replaces_recipe,
            renews_images,
        })
    }

    pub(super) fn reopens(&self) -> bool {
        !self.reopening.is_empty()
    }

    /// Call it after the announcement of the run's end is withdrawn, because a lost journal is completed from that.
    pub(super) fn record(
        self,
        journal: &mut dyn Journal,
        output: &mut OutputFolder,
        recipe: &Recipe,
    ) -> anyhow::Result<(Core, DiskState)> {
        if self.reopens() {
            journal.append(&self.reopening)?;
        }
        if self.schedule == Schedule::Extended {
            Checkpoints::of(&output.folder).adopt(&self.listing, recipe)?;
        }

        if self.replaces_recipe {
            journal.append(&[JournalRecord::Ended])?;
            output.forget_evaluations()?;
        }
        if self.renews_images {
            data_lists::forget_inventories(&output.folder)?;
        }
        Ok((self.core, self.disk))
    }
}
