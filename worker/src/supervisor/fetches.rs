//! Fetches into the spool what a generation starts from: its checkpoint, and the frozen network of the run. That network
//! is verified before every generation, because any of them may have a new trainer.
//!
//! The assignment waits meanwhile, as if it were late. The coordinator hands the rendezvous round once every machine
//! has said that it has the checkpoint.
//!
//! If the fetch fails, the assignment waits for that rendezvous. The first device has loaded the checkpoint by then, and
//! can hand the state to this machine in the next generation.

use std::time::Duration;

use m2t_common::protocol::machine::{Assignment, FromMachine, StateSource, Work};
use m2t_common::protocol::manifest::CheckpointName;
use m2t_common::protocol::report::DeviceEvent;
use m2t_common::protocol::trainer::FromTrainer;
use m2t_common::{Generation, Timestamp};

use super::device_slot::STANDBY;
use super::process_state::Stage;
use super::{CoordinatorLink, Direction, Effect, Level, SpoolFolders, Supervisor, TransferEvent};

/// The coordinator repeats the assignment with every heartbeat, and the first one after this pause tries again.
const RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(super) struct Fetches {
    /// The number of the transfer, and the assignment that waits for it.
    pending: Option<(u64, Assignment)>,
    not_before: Timestamp,
    /// Whether an assignment has waited since the last one that was carried out.
    has_deferred: bool,
    /// The checkpoint that is in the spool, or on its way.
    pub(super) newest: Option<CheckpointName>,
    /// The newest generation whose assignment need not wait.
    pub(super) fetched: Generation,
    /// Why the checkpoint of that generation is missing.
    failure: Option<String>,
}

impl Fetches {
    pub(super) fn is_pending(&self, number: u64) -> bool {
        self.pending.as_ref().is_some_and(|(own, _)| *own == number)
    }

    /// Returns why the trainers of `generation` cannot find their checkpoint.
    pub(super) fn failure_in(&self, generation: Generation) -> Option<&String> {
        self.failure.as_ref().filter(|_| generation == self.fetched)
    }
}

impl Supervisor {
    /// Returns the assignment if it can be carried out now. Otherwise fetches its checkpoint.
    pub(super) fn unless_fetching(&mut self, assignment: Assignment) -> Option<Assignment> {
        let generation = assignment.generation;
        if let Some((_, pending)) = &mut self.fetches.pending {
            if generation < pending.generation {
                return None;
            }
            if generation == pending.generation && matches!(assignment.work, Work::Train(_)) {
                *pending = assignment;
                return None;
            }
        }

        self.cancel_fetch();
        if self.awaits_first_device(&assignment) {
            self.fetches.has_deferred = true;
            return None;
        }

        let name = match &assignment.work {
            Work::Train(group) if self.must_fetch(&group.start_from, generation) => match &group.start_from {
                StateSource::Checkpoint(name) => Some(name.clone()),
                StateSource::Initial | StateSource::Peer { .. } => None,
            },
            _ => return Some(assignment),
        };
        self.fetches.has_deferred = true;
        if self.out.now < self.fetches.not_before {
            return None;
        }

        if let Some(name) = &name
            && let Some(older) = self.fetches.newest.replace(name.clone())
            && older != *name
        {
            self.delete_from_spool(older);
        }
        let number = self.start_transfer(Direction::Fetch, name, generation);
        self.fetches.pending = number.map(|number| (number, assignment));
        None
    }

    /// Names the trainers on standby again after an assignment has waited. Its generation may have ended before they
    /// joined it, and the coordinator would wait for them to leave it.
    pub(super) fn repeat_standby(&mut self) {
        if !std::mem::take(&mut self.fetches.has_deferred) {
            return;
        }

        let slots = self.slots.iter();
        let idle = slots.filter(|(_, slot)| slot.stage() == Some(Stage::Standby));
        for device in idle.map(|(device, _)| *device).collect::<Vec<_>>() {
            self.report(device, STANDBY);
        }
    }

    pub(super) fn cancel_fetch(&mut self) {
        if self.fetches.pending.take().is_some() {
            self.out.push(Effect::CancelTransfer(Direction::Fetch));
        }
    }

    pub(super) fn fetch_event(&mut self, event: TransferEvent) {
        let failure = match event {
            TransferEvent::Progress => return self.report_fetch_progress(),
            TransferEvent::Interrupted { reason } => {
                self.out.log(Level::Warning, format!("{reason}; trying again"));
                self.fetches.pending = None;
                self.fetches.not_before = self.out.now.after(RETRY_DELAY);
                return;
            }
            TransferEvent::Arrived | TransferEvent::Unwanted => None,
            // The trainers start and fail, as they would on a shared disk.
            TransferEvent::Failed { reason } => Some(reason),
        };

        let Some((_, assignment)) = self.fetches.pending.take() else {
            return;
        };
        self.fetches.fetched = assignment.generation;
        self.fetches.failure = failure;
        if self.link == CoordinatorLink::Admitted {
            self.announce_spool();
        }

        self.assigned(assignment);
    }

    pub(super) fn announce_spool(&mut self) {
        if self.spool().is_some() {
            let fetched = self.fetches.fetched;
            self.out.send(FromMachine::Spooling { fetched });
        }
    }

    fn awaits_first_device(&self, assignment: &Assignment) -> bool {
        let Work::Train(group) = &assignment.work else {
            return false;
        };
        let first = group.placement.first();
        let is_elsewhere = first.is_some_and(|first| first.machine != self.identity.machine);
        is_elsewhere && group.rendezvous.is_none() && self.fetches.failure_in(assignment.generation).is_some()
    }

    fn must_fetch(&self, start: &StateSource, generation: Generation) -> bool {
        let has_network = |spool: &SpoolFolders| spool.encoder.is_some() || spool.input.is_some();
        let is_needed = |spool| has_network(spool) || matches!(start, StateSource::Checkpoint(_));
        self.spool().is_some_and(is_needed) && generation > self.fetches.fetched
    }

    /// Keeps the generation's deadline from passing.
    fn report_fetch_progress(&mut self) {
        if let Some((_, pending)) = &self.fetches.pending
            && let Work::Train(group) = &pending.work
            && let Some(placed) = { group.placement.of_machine(&self.identity.machine).next() }
        {
            let said = FromTrainer {
                generation: pending.generation,
                event: DeviceEvent::Progress,
            };
            self.report(placed.device.index, said);
        }
    }
}
