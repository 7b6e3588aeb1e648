//! GPUs that cannot connect with the others.
//!
//! A group needs every member, so one such GPU would keep all generations from forming. The others only see a peer
//! that does not come, and report nothing here. If most members fail by themselves, the cause is a common one, and
//! none is blamed.

use std::collections::{BTreeMap, BTreeSet};

use m2t_common::{DeviceId, Generation, MachineName};

use crate::{Core, EndCause};

/// Failures in a row after which a device is no longer used.
const LIMIT: u32 = 3;

#[derive(Debug, Default)]
pub(crate) struct ConnectFailures {
    /// The newest generation with a failure, and its members that have reported one.
    generation: Generation,
    failed: BTreeSet<DeviceId>,
    n_in_a_row: BTreeMap<DeviceId, u32>,
}

impl ConnectFailures {
    /// Returns how often the device has failed in a row while most members did not; 0 for a repeated report.
    fn count(&mut self, device: &DeviceId, generation: Generation, n_members: usize) -> u32 {
        if self.generation != generation {
            self.generation = generation;
            self.failed.clear();
        }

        if !self.failed.insert(device.clone()) {
            return 0;
        }
        if 2 * self.failed.len() > n_members {
            self.n_in_a_row.retain(|device, _| !self.failed.contains(device));
            return 0;
        }

        let n = self.n_in_a_row.entry(device.clone()).or_default();
        *n += 1;
        *n
    }

    pub(crate) fn connected(&mut self, device: &DeviceId) {
        self.n_in_a_row.remove(device);
    }

    pub(crate) fn forget(&mut self, machine: &MachineName) {
        self.n_in_a_row.retain(|device, _| device.machine != *machine);
    }
}

impl Core {
    /// Ends the generation, whose other members would wait until their timeout. The report also counts after that end.
    pub(crate) fn device_not_connected(&mut self, device: &DeviceId, generation: Generation, reason: &str) {
        let placement = &self.journal.placement;
        if generation != self.journal.generation || placement.index_of(device).is_none() {
            return;
        }

        let n_members = placement.devices.len();
        let n_in_a_row = self.regroup.connect_failures.count(device, generation, n_members);
        self.end_generation(EndCause::CollectiveFailed {
            device: device.clone(),
            reason: reason.to_owned(),
        });

        if n_in_a_row >= LIMIT {
            let reason = format!("device {device} failed to connect {n_in_a_row} times in a row: {reason}");
            self.set_aside(device, reason);
        }
    }
}
