//! What is observed of devices that compute wrongly.

use std::collections::BTreeSet;

use m2t_common::journal::Ruling;
use m2t_common::{DeviceId, Placement};

use crate::arithmetic::Spoilers;

#[derive(Debug, Default)]
pub(crate) struct Suspects {
    /// The truth, which no coordinator knows.
    pub(crate) ever_wrong: BTreeSet<DeviceId>,
    /// Devices that a mismatch names of which the coordinator has heard.
    pub(crate) named: Spoilers,
    pub(crate) quarantined: BTreeSet<DeviceId>,
    /// Devices whose states may be of undone steps.
    pub(super) outdated: BTreeSet<DeviceId>,
}

impl Suspects {
    /// `placements` are all so far, oldest first.
    pub(super) fn rule<'a>(
        &mut self,
        ruling: &Ruling,
        placements: impl Iterator<Item = &'a Placement> + Clone,
    ) {
        self.named
            .extend(ruling.mismatch.suspects().map(ToString::to_string));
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
        !self.outdated.contains(device) && !self.named.contains(&device.to_string())
    }
}
