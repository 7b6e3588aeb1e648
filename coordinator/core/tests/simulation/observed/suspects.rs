//! What is observed of devices that compute wrongly.

use std::collections::{BTreeMap, BTreeSet};

use m2t_common::journal::Ruling;
use m2t_common::verification::Mismatch;
use m2t_common::{DeviceId, Placement};

#[derive(Debug, Default)]
pub(crate) struct Suspects {
    /// The truth, which no coordinator knows.
    pub(crate) ever_wrong: BTreeSet<DeviceId>,
    pub(crate) verify_every: u64,
    /// Devices that a mismatch names of which the coordinator has heard. Their wrong steps after this one must be undone.
    pub(crate) named: BTreeMap<String, u64>,
    pub(crate) quarantined: BTreeSet<DeviceId>,
    /// Devices whose states may be of undone steps.
    pub(super) outdated: BTreeSet<DeviceId>,
}

impl Suspects {
    pub(super) fn hear(&mut self, mismatch: &Mismatch) {
        let cycle_start = (mismatch.step.0 - 1) / self.verify_every * self.verify_every;
        for device in mismatch.suspects() {
            let after = if mismatch.culprits.contains(device) {
                0
            } else {
                cycle_start
            };
            let known = self.named.entry(device.to_string()).or_insert(after);
            *known = after.min(*known);
        }
    }

    /// `placements` are all so far, oldest first.
    pub(super) fn rule<'a>(
        &mut self,
        ruling: &Ruling,
        placements: impl Iterator<Item = &'a Placement> + Clone,
    ) {
        self.hear(&ruling.mismatch);
        self.quarantined
            .extend(ruling.faulty.iter().map(|faulty| faulty.device.clone()));
        let placed = placements.clone().flat_map(|placement| &placement.devices);
        self.outdated = placed.map(|placed| placed.device.clone()).collect();
        if !ruling.undoes_steps() {
            self.renew(placements.last());
        }
    }

    pub(super) fn renew(&mut self, placement: Option<&Placement>) {
        for placed in placement.into_iter().flat_map(|placement| &placement.devices) {
            self.outdated.remove(&placed.device);
        }
    }

    /// Whether the run must not lose the state of this device.
    pub(super) fn is_trusted(&self, device: &DeviceId) -> bool {
        !self.outdated.contains(device) && !self.named.contains_key(&device.to_string())
    }
}
