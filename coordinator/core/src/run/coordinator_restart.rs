//! Start of a coordinator. The generation of the journal may still be training.
//!
//! The machines reconnect, name their running trainers and repeat their reports. Once every member has
//! reported, the generation continues under its number. If a trainer is gone, the generation ends, as it
//! would have without the restart. A machine may also come back with fewer devices.
//!
//! The previous coordinator may have been killed before all machines had heard of the generation. Their trainers
//! are in an older one, keep their states, and begin now.

use std::collections::BTreeMap;

use m2t_common::protocol::status::PhaseName;
use m2t_common::{DeviceId, DeviceIndex, Generation, MachineName, Recipe, Step};

use crate::pacing::Pacing;
use crate::run::group::LiveGroup;
use crate::run::phase::Phase;
use crate::{Core, DiskState, EndCause, JournalRecord, Notice};

/// The newest generation of each trainer that a machine's `Hello` names.
type Trainers = BTreeMap<DeviceIndex, Generation>;

impl Core {
    /// Derives the committed step and the training plan from the journal.
    pub(crate) fn restore_progress(&mut self) {
        self.progress.restore(self.journal.start_step(), self.out.now);
        let data = self.journal.data.as_ref();
        // Cannot fail: the same recipe accepted the data set before it was journalled.
        let plan = data.and_then(|data| self.settings.recipe.plan(data.n_samples).ok());
        self.progress.plan = plan;
        self.follow_stretches();
    }

    /// Handles the first input: compares the journal with the output folder.
    pub(crate) fn reconcile_with_disk(&mut self, disk: DiskState) {
        self.samples.written = disk.samples;
        self.evaluations.lines = disk.evaluations;
        self.evaluations.measures = disk.measures;
        self.journal.logged_on_disk = disk.chained.max(disk.metrics);

        let fresh = self.journal.recipe.is_none();
        let differs = |then: &Recipe| !self.settings.recipe.differences(then).is_empty();
        if self.journal.recipe.as_ref().is_none_or(differs) {
            let recipe = Box::new(self.settings.recipe.clone());
            self.persist(JournalRecord::Run { recipe });
        }

        if let Some((step, state_digest)) = self.journal.finished.clone() {
            return self.finish(step, state_digest);
        }

        self.record_weights(disk.initial_weights);
        self.checkpoint_handler().reconcile(disk.found, disk.damaged);
        self.restore_progress();

        // A start is a new trial. Whatever failed may be repaired.
        for machine in self.journal.set_aside.keys().cloned().collect::<Vec<_>>() {
            self.persist(JournalRecord::Readmitted { machine });
        }

        self.phase.gather(self.out.now);
        self.await_generation(disk.metrics);
        // Only a generation that may still be training can report the steps up to the checkpoint.
        self.journal
            .record_gap(disk.metrics, self.progress.published, &mut self.out);
        self.begin_roll_call();

        self.pacing = Pacing::resume(disk.goodput, &self.view());
        if self.settings.recipe.run.elastic && self.may_cut_ranks() && !self.journal.is_elastic {
            self.persist(JournalRecord::Elastic);
        }
        self.begin_time_budget();

        // Pretrained weights are a checkpoint of step 0.
        if fresh && self.progress.committed.0 == 0 {
            return self.notify(Notice::Begun);
        }
        self.notify(Notice::Continued {
            generation: self.journal.generation,
            step: self.progress.committed,
        });
    }

    /// Returns to the newest generation if a machine comes back that still belongs to it. The coordinator had lost
    /// every machine of that generation, whose trainers went on meanwhile.
    pub(crate) fn return_to_generation(&mut self, name: &MachineName, trainers: &Trainers) {
        let is_given_up = matches!(self.phase, Phase::Gathering { .. } | Phase::Paused);
        let newest = self.journal.generation;
        let mut own = self.journal.placement.of_machine(name);
        let is_member = own.any(|placed| !is_gone(trainers, &placed.device, newest));
        drop(own);
        if !is_given_up || !is_member {
            return;
        }

        self.await_generation(self.progress.published);
        for other in self.members.names() {
            if self.members.has_missed(&other, newest) {
                self.check_trainers(&other, &Trainers::new());
            }
        }
    }

    /// Waits for the newest generation, if it may still be training. `written` is the last step of the metrics file.
    fn await_generation(&mut self, written: Step) {
        let Some(group) = LiveGroup::of(&self.journal, self.evaluations.has_start(&self.settings.recipe))
        else {
            return;
        };

        self.progress.resume(group.start(), written);
        let until = self.out.now.after(self.settings.recovery());
        self.checkpoints.loading.begin(&group);
        self.phase.recover(group, until);

        let generation = self.journal.generation;
        self.notify(Notice::Recovering { generation });
    }

    /// Ends the generation if a machine reconnects without one of its trainers. A machine without any of them
    /// was restarted, which is no failure. The states are lost, so a regroup does not wait for them.
    pub(crate) fn check_trainers(&mut self, name: &MachineName, trainers: &Trainers) {
        let Some(group) = self.phase.reporting_group() else {
            return;
        };

        let generation = group.generation;
        let is_own = |device: &DeviceId| device.machine == *name;
        let mut devices = group.placement.devices.iter().map(|placed| placed.device.clone());
        let gone = devices.find(|device| is_own(device) && is_gone(trainers, device, generation));
        if self.phase.name() == PhaseName::Recovering
            && let Some(device) = gone
        {
            self.end_generation(if trainers.is_empty() {
                let machine = device.machine;
                EndCause::MachineRestarted { machine }
            } else {
                let reason = "its worker reconnected without it".to_owned();
                EndCause::TrainerFailed { device, reason }
            });
        }

        self.phase
            .drop_survivors(|device| is_own(device) && !trainers.contains_key(&device.index));

        let until = self.out.now.after(self.settings.heartbeat_timeout());
        let journal = &self.journal;
        self.phase.await_survivors(until, |device| {
            is_own(device) && !is_gone(trainers, device, generation) && !journal.distrusts(device)
        });
    }

    /// Ends the generation if a machine of these `devices` did not reconnect. Otherwise, they are still joining it.
    pub(crate) fn recovering_timed_out(&mut self, devices: Vec<DeviceId>) {
        let is_connected = |device: &DeviceId| self.members.is_connected(&device.machine);
        if devices.iter().all(is_connected) {
            let until = self.out.now.after(self.settings.patience());
            return self.phase.form_on(until);
        }

        let after = self.settings.recovery();
        self.end_generation(EndCause::NotReconnected { devices, after });
    }
}

/// Whether a device has no trainer that is in `generation` or can still join it.
fn is_gone(trainers: &Trainers, device: &DeviceId, generation: Generation) -> bool {
    trainers.get(&device.index).is_none_or(|last| *last > generation)
}
