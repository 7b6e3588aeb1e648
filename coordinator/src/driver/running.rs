//! An open run in the driver: its core, and the threads that carry out its effects on disks.

use std::sync::Arc;

use anyhow::Context;
use m2t_common::protocol::report::CheckpointReport;
use m2t_common::recipe::presets;
use m2t_common::recipe::published::PublishedRun;
use m2t_common::records::ledger::InitialWeights;
use m2t_coordinator_core::{Core, CoreSettings, Effect, Input, JournalRecord};
use m2t_program::log::set_context;

use crate::disk_writer::{DiskTask, DiskWriter};
use crate::driver_handle::DriverHandle;
use crate::mirror::RunningMirror;
use crate::open::OpenedRun;
use crate::savepoint::Probation;
use crate::{checkpoints, init};

pub(super) struct Running {
    pub(super) core: Core,
    pub(super) mirror: Option<RunningMirror>,
    settings: CoreSettings,
    /// See [`OpenedRun::weights`].
    weights: Option<m2t_run_files::WeightsSource>,
    disk: std::sync::mpsc::Sender<DiskTask>,
    /// `None` once the start is accepted.
    probation: Option<Probation>,
    /// Whether the user may have to be told that the recipe is ImageNet's.
    assumes_imagenet: bool,
    is_data_compared: bool,
    /// For the results of threads.
    handle: DriverHandle,
}

impl Running {
    /// Starts the threads of disk writer and mirror. Returns the core's first input, too.
    pub(super) fn start(opened: OpenedRun, links: &super::Links) -> anyhow::Result<(Self, Input)> {
        let now = opened.core.status();
        set_context("run", now.experiment);
        set_context("generation", now.generation.0);
        set_context("step", now.progress.map_or(0, |progress| progress.step.0));

        links.recipe.get_or_init(|| opened.settings.recipe.clone());
        let handle = links.handle.clone();
        let feed = opened.mirror.as_ref().map(|mirror| Arc::clone(&mirror.feed));
        let mirror = opened
            .mirror
            .map(|mirror| mirror.start(Some(handle.clone()), &links.history))
            .transpose()?;

        // A mirror waits until the start is accepted. Unless the run gets another length, repairing the mirror matters more.
        if mirror.is_some() && !opened.is_extension && !opened.core.may_refuse_deadline() {
            opened.savepoint.release();
        }
        let mut disk = DiskWriter::new(opened.journal, opened.output, feed, handle.clone());
        disk.savepoint = opened.savepoint;

        let running = Self {
            core: opened.core,
            mirror,
            settings: opened.settings,
            weights: opened.weights,
            probation: disk.savepoint.is_open().then(Probation::default),
            disk: disk.start().context("could not start a thread")?,
            assumes_imagenet: opened.assumes_imagenet,
            is_data_compared: false,
            handle,
        };
        Ok((running, Input::Started(opened.disk)))
    }

    /// Must precede every effect.
    pub(super) fn watch_probation(&mut self, effect: &Effect) {
        if let Some(probation) = &mut self.probation
            && probation.ends_with(effect, &self.core)
        {
            self.probation = None;
            self.write(DiskTask::ReleaseSavepoint);
        }
    }

    pub(super) fn execute(&self, effect: Effect) {
        match effect {
            Effect::VerifyCheckpoint(report) => self.verify(report),
            Effect::ImportWeights(weights) => self.import(weights),
            for_disk => self.write(DiskTask::Effect(for_disk)),
        }
    }

    pub(super) fn warn_unless_imagenet(&mut self, n_samples: u64) {
        if std::mem::replace(&mut self.is_data_compared, true) || n_samples == presets::IMAGENET_IMAGES {
            return;
        }

        if self.assumes_imagenet && presets::is_far_from_imagenet(n_samples) {
            tracing::warn!(
                "the data set has {n_samples} images, but the recipe is the published one for ImageNet's {}; \
                 for one that suits your images, start a new run with -f automatic in place of --world",
                presets::IMAGENET_IMAGES
            );
        } else if PublishedRun::of(&self.settings.recipe).is_some() {
            tracing::info!(
                "the published accuracy does not apply, because the data set has {n_samples} images and ImageNet has {}",
                presets::IMAGENET_IMAGES
            );
        }
    }

    pub(super) fn write(&self, task: DiskTask) {
        // After the last task, only the log tells that a failed disk has recovered.
        let _ = self.disk.send(task);
    }

    /// Verifies a checkpoint on another thread, because every byte of it is read.
    fn verify(&self, report: CheckpointReport) {
        let settings = self.settings.clone();
        let driver = self.handle.clone();
        tokio::task::spawn_blocking(move || {
            let verdict = checkpoints::verdict(report, &settings);
            if let Input::CheckpointVerified(report) = &verdict
                && let Some(measures) = checkpoints::measures(&report.name, &settings.output)
            {
                driver.report(measures);
            }
            driver.report(verdict);
        });
    }

    /// Imports a run's initial weights on another thread, because they may have to be downloaded.
    fn import(&self, weights: InitialWeights) {
        let settings = self.settings.clone();
        let driver = self.handle.clone();
        let copy = self.weights.clone();
        tokio::task::spawn_blocking(move || {
            let imported = init::import_again(weights, copy.as_ref(), &settings.recipe, &settings.output);
            driver.report(Input::WeightsImported(
                imported.map_err(|error| format!("{error:#}")),
            ));
        });
    }
}

/// Whether the ledger file must be written again after this effect.
pub(crate) fn changes_ledger(effect: &Effect) -> bool {
    let Effect::Persist(record) = effect else {
        return false;
    };
    match record {
        // A run that only has its initial weights has no ledger yet.
        JournalRecord::Checkpoint(report) => report.step.0 > 0,
        JournalRecord::Committed { .. }
        | JournalRecord::Generation { .. }
        | JournalRecord::Replaced(_)
        | JournalRecord::Unlogged(_)
        | JournalRecord::Ruled(_)
        | JournalRecord::WentBack { .. }
        | JournalRecord::Restored { .. } => true,
        _ => false,
    }
}
