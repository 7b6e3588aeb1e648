//! What is observed of devices that compute wrongly.

use std::collections::{BTreeMap, BTreeSet};

use m2t_common::protocol::machine::StateSource;
use m2t_common::protocol::verification::Mismatch;
use m2t_common::records::journal::{Ruling, RulingKind};
use m2t_common::{DeviceId, Generation, Placement, Step};

#[derive(Debug, Default)]
pub(crate) struct Suspects {
    /// The truth, which no coordinator knows.
    pub(crate) ever_wrong: BTreeSet<DeviceId>,
    pub(crate) verify_every: u64,
    /// Devices that a mismatch names of which the coordinator has heard. Their wrong steps after this one must be undone.
    pub(crate) named: BTreeMap<String, u64>,
    /// Steps that were trained alone, or before a start from the disk; and the most that there ever were.
    pub(crate) accepted: Step,
    pub(crate) ever_accepted: Step,
    /// Whether an operator has asked for a step, and the run has not gone there yet.
    pub(crate) is_asked: bool,
    /// Where the newest generation began, if it has one device.
    alone_from: Option<Step>,
    /// The step after which the last undone checkpoints begin.
    pub(super) undone_after: Step,
    pub(crate) quarantined: BTreeSet<DeviceId>,
    /// Devices whose states may be of undone steps.
    pub(super) outdated: BTreeSet<DeviceId>,
}

impl Suspects {
    pub(super) fn hear(&mut self, mismatch: &Mismatch) {
        let cycle_start = (mismatch.step.0 - 1) / self.verify_every * self.verify_every;
        for device in mismatch.culprits.iter().chain(&mismatch.undecided) {
            self.named.entry(device.to_string()).or_insert(cycle_start);
        }
    }

    pub(super) fn rule(&mut self, ruling: &Ruling) {
        if let RulingKind::Fault { faulty, .. } = &ruling.kind {
            for faulty in faulty {
                self.quarantined.insert(faulty.device.clone());
                self.named
                    .entry(faulty.device.to_string())
                    .or_insert(ruling.report.counts.0);
            }
        }
    }

    pub(super) fn begin(&mut self, placement: &Placement, start_from: &StateSource) {
        let start = start_from.step();
        let is_loaded = !matches!(start_from, StateSource::Peer { .. });
        if is_loaded || start < self.accepted || self.alone_from.is_some_and(|from| from < start) {
            self.accepted = start;
        }

        self.ever_accepted = self.ever_accepted.max(self.accepted);
        self.alone_from = (placement.devices.len() == 1).then_some(start);
    }

    /// The run continues from the checkpoint of `step`, and from no state in memory.
    pub(super) fn settle(&mut self, step: Step, placements: &BTreeMap<Generation, Placement>) {
        if std::mem::take(&mut self.is_asked) {
            self.ever_accepted = self.ever_accepted.max(step);
        }

        let placed = placements.values().flat_map(|placement| &placement.devices);
        self.outdated = placed.map(|placed| placed.device.clone()).collect();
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
