//! Ends a generation and forms the next one from the state that the survivors keep in memory.
//!
//! The coordinator asks every member to quiesce: to leave the group at once and to report its step. The
//! member with the newest state becomes the source of the next generation. A step that one device committed
//! is complete, because the all-reduce over all devices was complete. Steps are lost only if no survivor has
//! them. They are then repeated, with the same result bit for bit.
//!
//! The next generation does not wait for missing devices, because the placement does not affect the result.
//! The group shrinks at once and grows again when replacements are on standby (see `drain`).
//! `--replace-wait` makes it wait. It also waits for a while if only lost machines can have the last committed step:
//! on a bad network they are alive, and return with their state.
//!
//! With `teacher_statistics = "local"` each rank has its own teacher statistics, which are lost with its
//! device. The next generation then starts from a checkpoint.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use m2t_common::protocol::machine::StateSource;
use m2t_common::protocol::status::PhaseName;
use m2t_common::recipe::TeacherStatistics;
use m2t_common::{Backoff, DeviceId, Generation, MachineName, Step, Timestamp};

use crate::regroup_timing::RegroupTimer;
use crate::run::group::{LiveGroup, MemberStage};
use crate::run::idle::Idle;
use crate::run::machine::Machine;
use crate::run::machines::connect_failures::ConnectFailures;
use crate::run::machines::isolation::Isolation;
use crate::run::machines::links::ProbeReason;
use crate::run::machines::unequal_gpus::UnequalGpus;
use crate::run::phase::{GroupPhase, Phase, Survivors};
use crate::run::survivors::SurvivorSteps;
use crate::{Core, DrainReason, EndCause, JournalRecord, Notice};

/// Pauses before another generation is tried.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// What outlives a generation.
#[derive(Debug, Default)]
pub(crate) struct Regroup {
    /// `Some` from the end of a generation to the first step of the next.
    pub(crate) timer: Option<RegroupTimer>,
    /// Whether the run stops as soon as the state in memory is saved.
    pub(crate) stopping: bool,
    /// Why the run ends once its state is saved.
    pub(crate) refusal: Option<crate::RunFailure>,
    /// Generations in a row that ended before a step was committed, though no trainer failed.
    pub(crate) n_fruitless: u32,
    /// Earliest start of the next generation.
    pub(crate) not_before: Timestamp,
    /// When a machine that could not write checkpoints may try again.
    pub(crate) next_turn: Timestamp,
    /// Members of the last generation that were lost, each with the time until which its state is worth waiting for.
    pub(crate) lost: BTreeMap<MachineName, Timestamp>,
    pub(crate) idle: Idle,
    pub(crate) connect_failures: ConnectFailures,
    pub(crate) unequal_gpus: UnequalGpus,
    pub(crate) isolation: Isolation,
}

impl Core {
    /// Ends the generation. Its trainers quiesce, unless their state is not needed.
    pub(crate) fn end_generation(&mut self, cause: EndCause) {
        let Some(group) = self.phase.group() else {
            return;
        };

        // The state is on disk before the first step, and after a drain with a checkpoint. Without a
        // majority, no state in memory can be trusted.
        let is_on_disk = match cause {
            EndCause::Drained { step } => {
                group.have_all_reached(MemberStage::Stopped) && !self.is_only_in_memory(step)
            }
            EndCause::Paused | EndCause::NoMajority { .. } | EndCause::InputRefused { .. } => true,
            EndCause::CannotWrite { .. } => !self.can_move_state(),
            _ => false,
        };
        let is_unheard_of = !self.journal.durability.has_generation() && !group.starts_from_memory();
        let is_on_disk = is_on_disk || is_unheard_of || !self.keeps_state_in_memory();

        // These look at the phase that ends, so they come before the transition.
        let is_fruitless = self.is_fruitless(group, &cause);
        let hangs = matches!(
            cause,
            EndCause::Stalled { .. } | EndCause::NotReady { .. } | EndCause::NotDrained { .. }
        );
        // The machines of a group that trains probe each other before its deadline.
        let is_probed = self.phase.name() == PhaseName::Training && self.probe_deadline().is_none();

        let is_mismatch = matches!(cause, EndCause::Mismatch { .. });

        let generation = group.generation;
        let survivors = (!is_on_disk).then(|| self.survivors(group, &cause));
        if self.progress.committed <= group.start() {
            self.ended_without_step(&cause);
        }
        if self.phase.drains_for(DrainReason::Test) && matches!(cause, EndCause::Drained { .. }) {
            self.pass_test();
        }
        if is_on_disk || !matches!(cause, EndCause::CollectiveFailed { .. }) {
            self.notify(Notice::Ended { generation, cause });
        }

        self.regroup.stopping |= self.phase.drains_for(DrainReason::Stop);
        self.regroup.timer.get_or_insert(RegroupTimer {
            last_step: self.progress.last_step_at,
            ended: self.out.now,
            ..RegroupTimer::default()
        });
        if let Some(survivors) = survivors {
            self.phase.regroup(survivors);
        } else {
            self.persist(JournalRecord::Ended);
            self.phase.gather(self.out.now);
        }

        if let Some(failure) = self.too_damaged() {
            return self.fail(failure);
        }

        if is_fruitless && self.gives_up_saving() {
            return self.stopped();
        }
        if is_fruitless {
            // None after the first one, which may have been an accident.
            let pause = match self.regroup.n_fruitless {
                0 => Duration::ZERO,
                n => BACKOFF.pause_after(n - 1),
            };
            self.regroup.n_fruitless += 1;
            self.regroup.not_before = self.out.now.after(pause);
        }
        if is_fruitless && !is_mismatch {
            self.suspect_unequal_gpus();
            self.isolate_fault();
        }
        if hangs && !is_probed {
            self.probe_links(ProbeReason::Hang);
        }

        self.release_leaving();
        self.assign_all();
    }

    /// Whether the checkpoint of `step` was found damaged, while a device outside the group still keeps that state.
    pub(crate) fn is_only_in_memory(&self, step: Step) -> bool {
        let mut kept = self.members.machines().flat_map(Machine::kept_states);
        self.checkpoints.damaged == Some(step) && kept.any(|(_, kept)| kept == step)
    }

    /// Whether the memory of one device contains everything that the next generation needs.
    pub(crate) fn keeps_state_in_memory(&self) -> bool {
        self.settings.recipe.training.teacher_statistics == TeacherStatistics::Global
    }

    /// Returns the devices that may have a state. After a restart of the coordinator, these include machines that
    /// may still reconnect.
    fn survivors(&self, group: &LiveGroup, cause: &EndCause) -> Survivors {
        let is_awaited = matches!(
            &self.phase,
            Phase::Generation(_, GroupPhase::Recovering { until }) if *until > self.out.now
        );
        let may_answer = |device: &DeviceId| {
            let machine = self.members.get(&device.machine);
            machine.map_or(is_awaited, |machine| machine.is_connected)
        };

        // Devices outside the group may still have the state of an earlier generation.
        let kept = self.members.machines().flat_map(Machine::kept_states);
        let mut steps: BTreeMap<_, _> = kept.map(|(device, step)| (device, Some(step))).collect();
        if self.journal.durability.has_generation() {
            for (device, member) in &group.members {
                let step = (member.stage() == MemberStage::Quiesced).then_some(member.step());
                steps.insert(device.clone(), step);
            }
        }
        steps.retain(|device, _| {
            !has_failed(device, cause) && !self.journal.distrusts(device) && may_answer(device)
        });

        // A group that is only placed again has lost nothing that could be replaced.
        let planned = [
            DrainReason::Grow,
            DrainReason::Rebalance,
            DrainReason::Replicate,
            DrainReason::Retime,
            DrainReason::Test,
        ];
        let is_planned = planned.into_iter().any(|why| self.phase.drains_for(why));
        let replace_wait = if is_planned && matches!(cause, EndCause::Drained { .. }) {
            Duration::ZERO
        } else {
            self.settings.replace_wait
        };

        let within = self.quiesce_timeout();
        Survivors {
            steps: SurvivorSteps::new(steps),
            replace_until: self.out.now.after(replace_wait),
            within,
            until: self.out.now.after(within + self.settings.heartbeat_timeout()),
            unannounced: matches!(cause, EndCause::CollectiveFailed { .. }).then(|| cause.clone()),
        }
    }

    /// Announces why the generation ended, if that had to wait. `cause` is a better explanation than the
    /// first report. Returns whether there was something to announce.
    pub(crate) fn announce_end(&mut self, cause: Option<EndCause>) -> bool {
        let Phase::Generation(group, GroupPhase::Regrouping(survivors)) = &mut self.phase else {
            return false;
        };
        let Some(reported) = survivors.unannounced.take() else {
            return false;
        };

        let generation = group.generation;
        let is_gone = |name: &&MachineName| !self.members.is_connected(name);
        let members = group.members.keys().map(|device| &device.machine);
        let machines: BTreeSet<MachineName> = members.filter(is_gone).cloned().collect();
        let better = cause.or((!machines.is_empty()).then_some(EndCause::Unreachable { machines }));
        let is_unexplained = better.is_none();
        let cause = better.unwrap_or(reported);

        self.notify(Notice::Ended { generation, cause });
        if is_unexplained {
            self.probe_links(ProbeReason::Hang);
        } else {
            self.regroup.unequal_gpus = UnequalGpus::default();
        }
        true
    }

    /// Returns how long a trainer may take to leave its group. It checks for requests only between the
    /// forward and backward passes of a step.
    fn quiesce_timeout(&self) -> Duration {
        let timeout = self.settings.heartbeat_timeout();
        let of_step = match self.pacing.history().longest_of_enough() {
            Some(longest) => timeout.max(longest * 2),
            None => self.settings.timeouts().quiesce(),
        };
        if self.view().cluster.has_gpus() {
            return of_step + self.settings.timeouts().gpu_abort();
        }
        of_step
    }

    /// Whether another generation would probably end in the same way. One without a trainer that failed, or a machine
    /// that was lost, would not.
    fn is_fruitless(&self, group: &LiveGroup, cause: &EndCause) -> bool {
        let by_surroundings = matches!(
            cause,
            EndCause::NotReady { .. }
                | EndCause::Stalled { .. }
                | EndCause::CollectiveFailed { .. }
                | EndCause::Mismatch { .. }
        );
        let has_test_hung =
            self.phase.drains_for(DrainReason::Test) && matches!(cause, EndCause::NotDrained { .. });
        (by_surroundings || has_test_hung) && self.progress.committed <= group.start()
    }

    /// Whether the next generation must wait, although there are devices for it.
    pub(crate) fn must_wait(&self) -> bool {
        self.links.are_unclear() || self.regroup.not_before > self.out.now || self.awaited().is_some()
    }

    /// Returns a lost machine without which committed steps would be undone, and the end of the wait for it.
    pub(crate) fn awaited(&self) -> Option<(&MachineName, Timestamp)> {
        let has_reported =
            |machine: &Machine| machine.data().is_some() && self.starting(machine).next().is_none();
        let is_back = |name| self.members.get(name).is_some_and(has_reported);
        let mut away = self.regroup.lost.iter().filter(|(name, _)| !is_back(name));
        let (name, until) = away.find(|(_, until)| **until > self.out.now)?;

        let in_memory = match self.phase.survivors() {
            Some(survivors) => survivors.newest(),
            None => self.newest_kept_state().map(|(_, step)| step),
        };
        let newest = in_memory.unwrap_or_default().max(self.journal.start_step());
        let is_wanted = !self.journal.is_ended() && !self.regroup.stopping;
        (is_wanted && newest < self.progress.published).then_some((name, *until))
    }

    /// Records the step at which a device quiesced after the generation had ended.
    pub(crate) fn survivor_quiesced(&mut self, device: &DeviceId, step: Step) {
        let is_trusted = !self.journal.distrusts(device);
        if let Phase::Generation(group, GroupPhase::Regrouping(survivors)) = &mut self.phase {
            group.reach_step(device, step);
            if let Some(timer) = &mut self.regroup.timer
                && group.members.contains_key(device)
            {
                timer.aborted = self.out.now;
            }
            if is_trusted {
                survivors.steps.set(device, Some(step));
            }
        }
    }

    /// Forms the next generation once every survivor has answered and there are enough devices.
    pub(crate) fn settle_regroup(&mut self) {
        let now = self.out.now;
        let Phase::Generation(group, GroupPhase::Regrouping(survivors)) = &mut self.phase else {
            return;
        };

        let made_no_step = self.progress.committed <= group.start();
        if survivors.until <= now {
            survivors.steps.retain(|_, step| step.is_some());
        }
        if !survivors.steps.have_all_answered() {
            return;
        }

        let best = survivors.steps.newest();
        let replace_until = survivors.replace_until;
        self.announce_end(None);
        let mut verifying = self.checkpoints.verifying.iter();
        if verifying.any(|name| Some(name.step()) > best) || self.may_return_with_newer(best) {
            return;
        }

        let is_finished = self.last_on_disk(self.progress.last_step()).is_some();
        // The newest checkpoint is ahead of all survivors if the device that wrote it is gone.
        let is_useful = !is_finished && best >= Some(self.journal.start_step());
        let mut devices = self.available();
        let sorted = BTreeSet::from_iter(&devices);
        let survivors = self.phase.survivors().into_iter().flat_map(|steps| steps.iter());
        let donors = survivors.filter(|(_, step)| **step == best);

        // Available donors come first, unless only another one can write a checkpoint.
        let donor = donors.min_by_key(|(device, _)| {
            let machine = &device.machine;
            let is_away = !sorted.contains(device);
            (
                self.order_to_save(machine),
                is_away,
                self.order_as_source(device, &self.journal.slowdowns),
            )
        });
        let donor = donor.map(|(device, step)| (device.clone(), *step));
        let Some((source, Some(step))) = donor.filter(|_| is_useful) else {
            return self.fall_back_to_checkpoint();
        };

        // The only devices with the newest state are leaving, set aside or cut off from the others. They cannot hand
        // it over, so one of them writes it to the disk, and the others continue from there.
        if !devices.contains(&source) {
            return self.save_state_of(&source, step, DrainReason::SaveState);
        }

        // The state of a machine that is leaving may have been needed when it asked.
        self.release_leaving();
        // Devices that did no step together may be unable to connect. One alone needs no connection to save the state.
        let saves_alone =
            self.journal.is_unsettled() || (made_no_step && (self.regroup.stopping || self.journal.paused));
        if saves_alone && self.awaited().is_none() {
            return self.start_from_peer(source.clone(), step, &self.devices_to_save(&source));
        }
        if self.regroup.isolation.is_restart_due() && !self.must_wait() {
            return self.save_for_restart(&source, step);
        }

        // If there are more devices than ranks, those with a state come first, because the
        // source must take part.
        devices.sort_by_cached_key(|device| (*device != source, Reverse(self.survivor_step(device))));
        // A group that only saves the state needs no replacements.
        let replaced = now >= replace_until || self.regroup.stopping || self.journal.halts_training();
        let enough =
            devices.len() >= self.settings.n_wanted() || (devices.len() >= self.n_needed() && replaced);
        if enough && !self.must_wait() {
            self.start_from_peer(source, step, &devices);
        } else if devices.len() < self.n_needed() && self.owes_checkpoint() && !self.must_wait() {
            self.save_state_of(&source, step, DrainReason::SaveState);
        } else if self.is_test_due() && !self.must_wait() {
            self.start_from_peer(source, step, &devices);
            self.begin_drain(DrainReason::Test);
        }
    }

    /// Whether committed steps would be undone although a machine that keeps them may still reconnect.
    fn may_return_with_newer(&self, best: Option<Step>) -> bool {
        let is_awaited = |device: &DeviceId| {
            let machine = self.members.get(&device.machine);
            machine.is_some_and(|machine| !machine.is_connected)
        };
        let mut members = self.phase.members();
        best.max(Some(self.journal.start_step())) < Some(self.progress.committed) && members.any(is_awaited)
    }

    /// Returns the step of the state that a device keeps in memory between two generations.
    pub(crate) fn survivor_step(&self, device: &DeviceId) -> Option<Step> {
        self.phase.survivors()?.get(device).copied().flatten()
    }

    /// Returns the fewest devices with which the next generation forms. Only the first one, and one with another
    /// data set, wait for more: a machine that is gone for good must not hold up a run that has begun. One device
    /// is enough to save the state before the run stops or pauses.
    pub(crate) fn n_needed(&self) -> usize {
        let min_devices = self.settings.min_devices as usize;
        let n_devices = if self.regroup.stopping || self.journal.halts_training() {
            1
        } else if self.is_beginning() {
            // Nobody comes in place of a device that is there and has failed.
            let n_usable = (self.settings.start_devices as usize).saturating_sub(self.n_set_aside());
            n_usable.max(min_devices)
        } else {
            min_devices
        };
        n_devices.clamp(1, self.settings.n_wanted())
    }

    /// Whether the next generation waits for `--start-devices`.
    pub(crate) fn is_beginning(&self) -> bool {
        self.journal.generation == Generation(0) || self.has_other_data()
    }

    /// Lets a device write the newest state to disk, because it cannot train on with the others.
    pub(crate) fn save_state_of(&mut self, source: &DeviceId, step: Step, why: DrainReason) {
        self.start_from_peer(source.clone(), step, &self.devices_to_save(source));
        self.begin_drain(why);

        // Others that are leaving were only kept for their states.
        self.release_leaving();
    }

    pub(crate) fn start_from_peer(&mut self, source: DeviceId, step: Step, devices: &[DeviceId]) {
        if let Some(mut steps) = self.step_handler() {
            steps.commit(step);
        }
        self.journal.count_steps_up_to(step, &mut self.out);

        let distrusted = |device: &&DeviceId| self.journal.distrusts(device);
        let start_from = StateSource::Peer {
            device: source,
            step,
            desynced: devices.iter().filter(distrusted).cloned().collect(),
        };
        self.form_generation(devices, start_from);

        if self.regroup.stopping {
            self.begin_drain(DrainReason::Stop);
        } else if self.journal.paused {
            self.begin_drain(DrainReason::Pause);
        } else if self.journal.is_unsettled() {
            self.begin_drain(DrainReason::Rollback);
        }
    }

    /// Gathers devices for a start from the newest checkpoint, because no survivor has a newer state. Machines that
    /// were lost may still have one, and may return in time.
    fn fall_back_to_checkpoint(&mut self) {
        let is_connected = |device: &DeviceId| self.members.is_connected(&device.machine);
        if self.phase.members().all(is_connected) {
            self.persist(JournalRecord::Ended);
        }
        self.phase.gather(self.out.now);
        self.release_leaving();
        self.assign_all();
    }
}

/// Whether the cause of a generation's end shows that `device` has lost its trainer.
fn has_failed(device: &DeviceId, cause: &EndCause) -> bool {
    match cause {
        EndCause::TrainerFailed { device: failed, .. } => failed == device,
        EndCause::MachineRestarted { machine } => *machine == device.machine,
        _ => false,
    }
}
