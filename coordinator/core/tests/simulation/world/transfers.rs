//! Checkpoints on their way between spools and the output folder.

use m2t_common::protocol::report::DeviceEvent;
use m2t_coordinator_core::Input;

use super::World;
use crate::machine::DEVICES;
use crate::spool::Parcel;
use crate::storage::failure;

impl World {
    pub(super) fn transfer(&mut self, index: usize) {
        if self.shell.is_down() || self.machines[index].run() != Some(self.cluster.storage.run) {
            return;
        }

        let machine = &mut self.machines[index];
        let said = machine.fetch(&mut self.cluster);
        self.shell.seen.fetched += u64::from(!said.is_empty());
        let parcel = machine.take_parcel();
        self.say(index, said);
        let Some(parcel) = parcel else {
            return;
        };

        let key = (parcel.generation, parcel.report.step.0);
        let storage = &mut self.cluster.storage;
        let event = if storage.damaged_spools.remove(&self.machines[index].name) {
            storage.undeliverable.insert(key);
            failure(key.1)
        } else {
            storage.delivered.insert(key);
            if !self.offer(&parcel) {
                return;
            }
            DeviceEvent::Checkpointed(parcel.report.clone())
        };
        let report = self.machines[index].report_delivery(&parcel, event);
        self.say(index, vec![report]);
    }

    /// Delivers what an earlier daemon has left, as a daemon does before it is ready.
    pub(super) fn deliver_leftover(&mut self, index: usize) {
        if self.shell.is_down() {
            return;
        }

        let (machine, storage) = (&mut self.machines[index], &mut self.cluster.storage);
        if let Some(parcel) = machine.leftovers.remove(storage.run)
            && !storage.damaged_spools.remove(&machine.name)
        {
            self.shell.note_leftover(&parcel);
            self.shell.seen.rescued += u64::from(self.offer(&parcel));
        }
    }

    /// Trains until a spool has the only copy of a checkpoint, and then kills all daemons.
    pub(super) fn lose_writer(&mut self, n_rounds: usize) {
        for action in 0..n_rounds * DEVICES * self.machines.len() {
            let machine = action % self.machines.len();
            let device = action / self.machines.len() % DEVICES;
            let news = self.machines[machine].work(device, &mut self.cluster);
            self.say(machine, news);
        }
        for machine in 0..self.machines.len() {
            self.kill_daemon(machine);
        }
    }

    /// Returns whether the coordinator has stored the checkpoint.
    fn offer(&mut self, parcel: &Parcel) -> bool {
        let (generation, report) = (parcel.generation, parcel.report.clone());
        if !self.shell.core.wants_checkpoint(generation, report.step) {
            self.shell.seen.unwanted += 1;
            return false;
        }

        self.shell.seen.delivered += 1;
        self.cluster.storage.store(&report, Some(generation));
        self.input(&Input::CheckpointDelivered { generation, report });
        true
    }
}
