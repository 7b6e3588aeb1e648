//! Which machine writes checkpoints: that of the first device. If it cannot, another one takes its place.
//!
//! ```text
//! CheckpointFailed ──► journalled ── durable ──► the generation ends ──► the next has another first device
//! ```
//! All devices have the state, so no step is lost, and a stop, a pause or the end of the run goes on where it was.
//! Nothing changes while the coordinator's own disk fails: no machine could do better, and no generation could begin.
//! Once all machines have failed, they take turns at intervals, because somebody may make room on any of them.
//!
//! A state cannot move to another machine if the run has one rank, or local teacher statistics. Such a run repeats the
//! steps since its newest checkpoint, and only to get away from a spool. Its stops and pauses wait for room.

use std::time::Duration;

use m2t_common::protocol::machine::StopRequest;
use m2t_common::{DeviceId, Generation, MachineName, Placement};

use crate::run::group::MemberStage;
use crate::run::phase::{GroupPhase, Phase};
use crate::{Core, EndCause, JournalRecord};

/// Time after a change of the writer before a machine that has failed gets another turn.
const TURN: Duration = Duration::from_secs(30);

impl Core {
    /// Journals that a device could not write or deliver a checkpoint, if another machine can take over.
    pub(crate) fn writer_failed(&mut self, device: &DeviceId) {
        let is_news = self.is_first(device) && !self.journal.writers.is_to_be_replaced;
        if is_news && self.backlog.is_none() && self.has_other_writer() {
            let machine = device.machine.clone();
            self.persist(JournalRecord::WriterFailed { machine });
        }
    }

    /// Journals that a first device could not load a whole checkpoint from its spool. Another one then loads it first,
    /// and this one receives the state from there.
    pub(crate) fn spool_failed(&mut self, device: &DeviceId, generation: Generation) {
        let was_first =
            generation == self.journal.generation && self.journal.placement.first() == Some(device);
        if was_first && self.has_spool(&device.machine) {
            let machine = device.machine.clone();
            self.persist(JournalRecord::WriterFailed { machine });
        }
    }

    /// Ends a generation whose writer has failed, unless it has written a checkpoint since or needs none.
    pub(crate) fn settle_writer(&mut self) {
        let is_due = self.journal.writers.is_to_be_replaced && self.checkpoints.failed.is_some();
        let has_disk = self.journal.durability.has_failed_writer() && self.backlog.is_none();
        if is_due
            && has_disk
            && let Some(machine) = self.writer_with_work()
            && self.has_other_writer()
        {
            self.regroup.next_turn = self.out.now.after(TURN);
            self.end_generation(EndCause::CannotWrite { machine });
        }
    }

    /// Whether a group can hand its state to a first device on another machine.
    pub(crate) fn can_move_state(&self) -> bool {
        self.keeps_state_in_memory() && self.settings.n_wanted() > 1
    }

    /// Gives the first place to the one of `devices` that is most likely to write checkpoints.
    pub(crate) fn choose_writer(
        &self,
        placement: &mut Placement,
        devices: &[DeviceId],
        source: Option<&DeviceId>,
    ) {
        let placed = placement.devices.iter().map(|placed| &placed.device);
        let best = placed
            .chain(devices)
            .min_by_key(|device| self.journal.writers.order(&device.machine));

        if let Some(best) = best.cloned() {
            placement.put_first(&best, source, self.settings.recipe.training.batch_per_rank());
        }
    }

    /// Returns the devices that save the state of `source`: itself, and another writer if it has just failed as one.
    pub(crate) fn devices_to_save(&self, source: &DeviceId) -> Vec<DeviceId> {
        let writers = &self.journal.writers;
        let needs_help =
            writers.is_to_be_replaced && self.can_move_state() && self.may_share_state(&source.machine);
        let available = self.available().into_iter();
        let best = available.min_by_key(|device| writers.order(&device.machine));
        let helper =
            best.filter(|best| needs_help && writers.order(&best.machine) < writers.order(&source.machine));
        helper.into_iter().chain([source.clone()]).collect()
    }

    /// Whether the generation that ended could not write a checkpoint, and a survivor has a state that is not on disk.
    pub(crate) fn owes_checkpoint(&self) -> bool {
        let is_unsaved = self.phase.survivors().is_some_and(|survivors| {
            !survivors.have_all_answered() || survivors.newest() > Some(self.journal.start_step())
        });
        self.journal.writers.is_to_be_replaced && is_unsaved
    }

    /// Orders survivors by their fitness to write a checkpoint that is owed, best first. Otherwise all are equal.
    pub(crate) fn order_to_save(&self, machine: &MachineName) -> Option<usize> {
        let order = self.journal.writers.order(machine);
        order.filter(|_| self.owes_checkpoint())
    }

    /// Returns the machine of the first device, if that is still to write a checkpoint and may be interrupted.
    fn writer_with_work(&self) -> Option<MachineName> {
        let Phase::Generation(group, phase) = &self.phase else {
            return None;
        };

        let may_end = match phase {
            GroupPhase::Training { .. } => true,
            // After the last step, a group writes a checkpoint whatever it was asked to do.
            GroupPhase::Draining { .. } if Some(self.progress.committed) == self.progress.last_step() => true,
            GroupPhase::Draining { stop_request, .. } => {
                // The devices may follow a stronger request of an earlier coordinator, and wait for their checkpoint.
                let failed = self.checkpoints.failed.as_ref().map(|(step, _)| *step);
                (*stop_request == StopRequest::Stop || failed == Some(self.progress.committed))
                    && self.can_move_state()
            }
            GroupPhase::Recovering { .. } | GroupPhase::Forming { .. } | GroupPhase::Regrouping(_) => false,
        };

        let first = group.placement.first()?;
        let has_work = group.members.get(first)?.stage() < MemberStage::Quiesced;
        (may_end && has_work).then(|| first.machine.clone())
    }

    /// Whether it is the turn of another machine to write the group's checkpoints.
    fn has_other_writer(&self) -> bool {
        let group = self.phase.reporting_group();
        let Some(first) = group.and_then(|group| group.placement.first()) else {
            return false;
        };
        if !self.may_share_state(&first.machine) || !(self.can_move_state() || self.has_spool(&first.machine))
        {
            return false;
        }

        let takes_turns = self.can_move_state() && self.regroup.next_turn <= self.out.now;
        let is_next = |device: &DeviceId| {
            device.machine != first.machine
                && (takes_turns || self.journal.writers.order(&device.machine).is_none())
        };
        // A machine that is leaving can still save the state.
        let is_at_hand = |device: &&DeviceId| {
            self.members.is_connected(&device.machine) && self.may_share_state(&device.machine)
        };

        let mut members = self.phase.members().filter(is_at_hand);
        members.any(is_next) || self.available().iter().any(is_next)
    }

    /// Whether a machine may form a group with others, though it may be leaving.
    fn may_share_state(&self, machine: &MachineName) -> bool {
        !self.journal.set_aside.contains_key(machine) && self.reaches_others(machine)
    }
}
