//! The run's data set: which one it is, which machines have it, and how much of it may be damaged.
//!
//! The majority of devices decides, not the first machine, because the first machine to attach may be the one
//! whose copy lacks a file. Nothing is decided while devices gather, unless only different data keep the run from
//! beginning. The first generation binds the run to the data set that most of its devices have, and the first
//! committed step makes that final. A worker's own copy has a vote only if no machine can see the original. A machine with another data set reports how it differs and is refused.

use std::collections::BTreeMap;

use m2t_common::protocol::machine::DatasetInfo;
use m2t_common::protocol::status::{PauseCause, PhaseName};
use m2t_common::{DeviceId, MachineName, Step, Timestamp};

use crate::pacing::Change;
use crate::run::machine::{DataOutage, Machine, MachineState};
use crate::run::machines::members::Members;
use crate::{Core, JoinRefusal, JournalRecord, Notice, RunFailure};

/// Heartbeat timeouts for which a run waits for better data, after it has refused the data of all machines so far.
const BETTER_DATA_WAIT: u32 = 5;

/// The machines that were refused because their data do not suit the recipe, while no machine had data that do.
#[derive(Debug, Default)]
pub(crate) struct UnsuitableData {
    pub(crate) problem: String,
    n_devices: BTreeMap<MachineName, usize>,
    pub(crate) until: Timestamp,
}

impl UnsuitableData {
    /// Whether no other machine is expected, because `n_to_judge` devices have come, or none for a while.
    pub(crate) fn is_final(&self, n_to_judge: usize, now: Timestamp) -> bool {
        self.n_devices.values().sum::<usize>() >= n_to_judge || now >= self.until
    }
}

impl Core {
    /// Handles a machine that can train on the data set it found.
    pub(crate) fn ready(&mut self, name: &MachineName, info: DatasetInfo) {
        let theirs = info.n_samples;
        match self.bound().cloned() {
            Some(bound) if bound != info => return self.request_difference(name, info, bound),
            Some(_) => {}
            None if let Some(ours) = self.checkpoints.n_samples_on_disk.filter(|&n| n != theirs) => {
                return self.refuse(name, JoinRefusal::DatasetSizeMismatch { theirs, ours });
            }
            None if let Err(error) = self.settings.recipe.plan(theirs) => {
                let problem = error.to_string();
                // Nobody else comes who could have better data.
                if self.is_enough(name) {
                    return self.machine_cannot_train(name, problem);
                }
                return self.refuse_unsuitable(name, problem);
            }
            None => {}
        }
        self.unsuitable = None;

        let machine = self.members.get(name);
        let has_begun = self.journal.start_step() > Step(0) || self.phase.group().is_some();
        if has_begun && let Some(refusal) = machine.and_then(|machine| self.other_arithmetic(machine)) {
            return self.refuse(name, refusal);
        }

        let is_leaving = machine.is_some_and(|machine| machine.state == MachineState::Leaving);
        if !is_leaving && let Err(reason) = self.bind_versions(name, &info) {
            return self.machine_cannot_train(name, reason);
        }

        if !is_leaving && self.members.set_state(name, MachineState::Ready(info)) {
            let machine = name.clone();
            self.notify(Notice::Ready { machine });
        }
        self.assign(name);
    }

    fn refuse_unsuitable(&mut self, name: &MachineName, problem: String) {
        if self.members.with_data().next().is_none() {
            let n_devices = self.members.get(name).map_or(0, Machine::n_devices);
            let wait = self.settings.heartbeat_timeout() * BETTER_DATA_WAIT;
            let unsuitable = self.unsuitable.get_or_insert_default();
            unsuitable.problem.clone_from(&problem);
            unsuitable.n_devices.insert(name.clone(), n_devices);
            unsuitable.until = self.out.now.after(wait);
        }
        self.refuse(name, JoinRefusal::Unsuitable { problem });
    }

    /// Handles a machine whose data set differs from the one in its last `Welcome`.
    pub(crate) fn dataset_mismatch(&mut self, name: &MachineName, info: DatasetInfo, difference: String) {
        let machine = self.members.get(name);
        let compared_with = machine.and_then(|machine| machine.compared_with.as_ref());
        match self.data() {
            Some(data) if *data != info && compared_with == Some(data) => {
                let refusal = JoinRefusal::DatasetMismatch {
                    theirs: info.n_samples,
                    ours: data.n_samples,
                    difference,
                };
                self.refuse(name, refusal);
            }
            // The machine compared its data set with another one than that of this run.
            _ => self.ready(name, info),
        }
    }

    /// Sends the data set `ours` to a machine that compared its own, `theirs`, with none or with another one. The
    /// machine answers with the difference.
    fn request_difference(&mut self, name: &MachineName, theirs: DatasetInfo, ours: DatasetInfo) {
        let Some(machine) = self.members.get(name) else {
            return;
        };
        if machine.compared_with.as_ref() == Some(&ours) {
            let difference = format!("its fingerprint is {}", theirs.fingerprint);
            return self.dataset_mismatch(name, theirs, difference);
        }

        self.members.set_state(name, MachineState::Checking);
        self.welcome(name, Some(ours));
    }

    /// Compares the data sets of all machines if the run could begin were they equal. Machines that differ from
    /// most are then refused.
    pub(crate) fn refuse_other_data(&mut self) {
        let n_ready: usize = self.members.with_data().map(Machine::n_devices).sum();
        if n_ready >= self.settings.n_to_judge()
            && let Some(data) = self.data().cloned()
        {
            self.compare_others(&data);
        }
    }

    fn compare_others(&mut self, ours: &DatasetInfo) {
        for name in self.members.names() {
            if let Some(MachineState::Ready(theirs)) = self.members.get(&name).map(|machine| &machine.state)
                && theirs != ours
            {
                self.request_difference(&name, theirs.clone(), ours.clone());
            }
        }
    }

    /// Whether the run, which has no step yet, would begin anew with another data set.
    pub(crate) fn has_other_data(&self) -> bool {
        let found = self.data();
        found.is_some() && found != self.journal.data.as_ref()
    }

    /// Whether the run can begin with this machine alone.
    fn is_enough(&self, name: &MachineName) -> bool {
        let machine = self.members.get(name);
        machine.is_some_and(|machine| machine.n_devices() >= self.settings.n_to_judge())
    }

    /// Returns the data set to which the run is bound. Before the first committed step, a run without a group may
    /// still begin with another one.
    pub(crate) fn bound(&self) -> Option<&DatasetInfo> {
        let may_change = matches!(self.phase.name(), PhaseName::Gathering | PhaseName::Regrouping)
            && self.progress.committed == Step(0)
            && !self.journal.rollbacks.has_any();
        self.journal.data.as_ref().filter(|_| !may_change)
    }

    /// Returns the data set of the run. Before the run is bound, returns the one that most devices have. If
    /// several are equally common, the first machine by name decides.
    pub(crate) fn data(&self) -> Option<&DatasetInfo> {
        if let Some(bound) = self.bound() {
            return Some(bound);
        }

        let kept = &self.majority.data;
        let first = kept.get(self.basis(), || self.first_with_common_data())?;
        self.members.get(&first)?.data()
    }

    fn first_with_common_data(&self) -> Option<MachineName> {
        let is_original_seen = self.members.with_data().any(|machine| machine.sees_original);
        let votes = |machine: &&Machine| machine.sees_original || !is_original_seen;
        let mut n_devices: BTreeMap<&str, usize> = BTreeMap::new();
        for machine in self.members.with_data().filter(votes) {
            *n_devices.entry(&machine.data()?.fingerprint).or_default() += machine.n_devices();
        }

        let n_alike = |machine: &Machine| n_devices.get(machine.data()?.fingerprint.as_str()).copied();
        let machines = self.members.with_data();
        let first = machines.min_by_key(|machine| std::cmp::Reverse(n_alike(machine)))?;
        Some(first.name().clone())
    }

    pub(crate) fn available(&self) -> Vec<DeviceId> {
        self.available_devices().collect()
    }

    pub(crate) fn available_devices(&self) -> impl Iterator<Item = DeviceId> {
        self.joining_machines().flat_map(Machine::standby_devices)
    }

    pub(crate) fn n_available(&self) -> usize {
        self.joining_machines().map(Machine::n_on_standby).sum()
    }

    fn joining_machines(&self) -> impl Iterator<Item = &Machine> {
        self.members.with_idle().filter(|machine| self.may_join(machine))
    }

    /// Whether a machine may train and reaches the others.
    pub(crate) fn may_join(&self, machine: &Machine) -> bool {
        self.may_train(machine) && self.reaches_others(machine.name())
    }

    /// Whether a machine is connected, has the run's data set, computes the same bits, and is not set aside.
    pub(crate) fn may_train(&self, machine: &Machine) -> bool {
        let is_set_aside = self.journal.set_aside.contains_key(machine.name());
        let has_data = machine.data().is_some() && machine.data() == self.data();
        has_data && !is_set_aside && self.other_arithmetic(machine).is_none()
    }

    /// Binds the run to the data set of its first generation. Asks machines with another one to compare.
    pub(crate) fn bind_dataset(&mut self) {
        if self.bound().is_some() {
            return;
        }
        let Some(info) = self.data().cloned() else {
            return;
        };
        // Cannot fail: machines whose data set does not suit the recipe were refused.
        let Ok(plan) = self.settings.recipe.plan(info.n_samples) else {
            return;
        };

        if self.journal.data.as_ref() != Some(&info) {
            let notice = Notice::DataBound {
                n_samples: info.n_samples,
                steps_per_epoch: plan.sampler.steps_per_epoch(),
                total_steps: plan.schedule.total_steps,
            };
            self.persist(JournalRecord::Data(info.clone()));
            self.progress.plan = Some(plan);
            self.follow_stretches();
            self.notify(notice);
        }

        self.compare_others(&info);
    }

    /// Handles the list of files that a device is waiting for. Reports each file when it first appears.
    pub(crate) fn slow_files(&mut self, device: &DeviceId, files: Vec<String>) {
        let group = self.phase.reporting_group_mut();
        let Some(member) = group.and_then(|group| group.members.get_mut(device)) else {
            return;
        };

        let before = std::mem::replace(&mut member.slow_files, files.clone());
        for path in files.into_iter().filter(|path| !before.contains(path)) {
            let device = device.clone();
            self.notify(Notice::SlowFile { device, path });
        }
    }

    /// Handles a device that cannot read its data, or can read them again. Reports it once for each machine.
    pub(crate) fn data_away(&mut self, device: &DeviceId, reason: Option<String>) {
        if reason.is_none() && !self.members.outages.contains_key(device) {
            return;
        }

        let now = self.out.now;
        let machine = device.machine.clone();
        let outage = |members: &Members| members.outage_of(&device.machine).cloned();
        let before = outage(&self.members);
        self.members.set_outage(device, reason, now);

        match (before, outage(&self.members)) {
            (None, Some(DataOutage { reason, .. })) => self.notify(Notice::DataAway { machine, reason }),
            (Some(before), None) => {
                let after = now.since(before.since);
                self.pacing.note(Change::DataBack {
                    step: self.progress.committed,
                    after,
                });
                self.notify(Notice::DataBack { machine, after });
            }
            _ => {}
        }
    }

    /// Returns the longest outage of data that the group waits for.
    pub(crate) fn outage_of_group(&self) -> Option<(&MachineName, &DataOutage)> {
        let group = self.phase.group()?;
        self.members.outage(|device| group.members.contains_key(device))
    }

    /// Returns when a group without data has waited long enough.
    pub(crate) fn data_deadline(&self) -> Option<Timestamp> {
        let (_, outage) = self.outage_of_group()?;
        let usual = outage.since.after(self.settings.recipe.run.data_wait);
        let Some(last) = self.failing_deadline() else {
            return Some(usual);
        };

        // The run has had its time already, but a short outage is still no reason to give up.
        let earliest = outage.since.after(self.settings.patience());
        Some(last.max(earliest).min(usual))
    }

    /// Pauses the run if its data could not be read for too long.
    pub(crate) fn settle_data(&mut self) {
        let now = self.out.now;
        if self.journal.paused || self.data_deadline().is_none_or(|deadline| deadline > now) {
            return;
        }

        if let Some((machine, outage)) = self.outage_of_group() {
            let machine = machine.clone();
            let after = now.since(outage.since);
            let cause = PauseCause::DataUnreadable;
            self.persist(JournalRecord::PausedBy { cause });
            self.notify(Notice::DataGivenUp { machine, after });
        }
    }

    /// Has all machines check their data again if the run has paused for it. Their daemons repeat a check that fails.
    pub(crate) fn check_data_again(&mut self) {
        if self.journal.paused_by != Some(PauseCause::DataUnreadable) {
            return;
        }

        let ready = Vec::from_iter(self.members.with_data().map(|machine| machine.name().clone()));
        for name in ready {
            self.members.set_state(&name, MachineState::Checking);
            self.welcome(&name, self.bound().cloned());
        }
    }

    /// Ends a pause for data once a machine can read it. The pause's clock runs on until a step is done.
    pub(crate) fn settle_data_pause(&mut self) {
        let is_paused = self.phase.name() == PhaseName::Paused
            && self.journal.paused_by == Some(PauseCause::DataUnreadable);
        let may_try = is_paused && self.failing_deadline().is_none_or(|last| self.out.now < last);
        let Some(since) = self.unattended.paused_at.filter(|_| may_try) else {
            return;
        };
        let Some(machine) = self.members.machines().find(|machine| self.may_train(machine)) else {
            return;
        };

        let machine = machine.name().clone();
        let after = self.settings.recipe.run.data_wait + self.out.now.since(since);
        self.notify(Notice::DataBack { machine, after });
        self.persist(JournalRecord::Resumed);
        self.regroup.idle.count_as_pause_since(since);
        self.leave_pause();
    }

    /// Returns a failure if more files are damaged than `run.replaced_limit` allows.
    pub(crate) fn too_damaged(&self) -> Option<RunFailure> {
        let n_samples = self.journal.data.as_ref()?.n_samples;
        let n_damaged = self.journal.damaged.len();
        let limit = self.settings.recipe.run.replaced_limit;
        // The share of a small set would be less than one file.
        let few = if limit > 0.0 { (n_samples / 10).min(10) } else { 0 };
        (n_damaged as f64 > (limit * n_samples as f64).max(few as f64)).then(|| RunFailure::TooDamaged {
            n_damaged,
            n_samples,
            limit: limit.to_string(),
        })
    }
}
