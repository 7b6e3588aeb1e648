//! What the journal knows of verified steps: who has passed until when, who is faulty, and what was undone.

use std::collections::{BTreeMap, BTreeSet};

use derive_more::Display;
use serde::{Deserialize, Serialize};

use super::JournalState;
use crate::machine_protocol::DeviceInfo;
use crate::status::PauseCause;
use crate::verification::{Mismatch, PassedCheck};
use crate::{DeviceId, Generation, MachineName, Placement, Step};

#[derive(Debug, Default)]
pub struct Checks {
    /// The step of the last check that passed, or the step to which the run went back from there.
    pub passed: Step,
    /// The devices that this check did not cover.
    pub left_out: BTreeSet<DeviceId>,
    /// For each device, the step after which it may have computed steps that no check of it has followed.
    pub unchecked_after: BTreeMap<DeviceId, Step>,
    /// Whether a generation ever had several devices.
    pub has_had_peers: bool,
    /// They stay in quarantine until an operator readmits them.
    pub faulty: Vec<FaultyDevice>,
    /// The step whose results differed without a majority, if that is why the run is paused.
    pub disputed: Option<Step>,
    /// Each with the newest generation at its time.
    rulings: Vec<(Generation, Ruling)>,
}

/// What follows from a step that its devices discarded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ruling {
    /// The generation that found the mismatch.
    pub generation: Generation,
    pub mismatch: Mismatch,
    pub faulty: Vec<FaultyDevice>,
    /// The last step that no suspect can have spoilt.
    pub good: Step,
    /// The last step that the devices can have committed. Those after `good` are undone.
    pub reached: Step,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Display)]
#[display("{device}{}", uuid.as_ref().map_or_else(String::new, |uuid| format!(" ({uuid})")))]
pub struct FaultyDevice {
    pub device: DeviceId,
    /// Of a GPU.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uuid: Option<String>,
    /// At which it was caught.
    pub step: Step,
}

impl FaultyDevice {
    /// A GPU is known by its UUID, because its number changes when another one is lost, and a new card takes it over.
    pub fn is(&self, machine: &MachineName, device: &DeviceInfo) -> bool {
        match self.uuid {
            Some(_) => self.uuid == device.uuid,
            None => self.device.machine == *machine && self.device.index == device.index,
        }
    }
}

impl Ruling {
    /// Whether the run must go back to a checkpoint.
    pub fn undoes_steps(&self) -> bool {
        self.good < self.reached
    }
}

impl Checks {
    pub fn n_rulings(&self) -> u64 {
        self.rulings.len() as u64
    }

    pub fn has_ruled_on(&self, generation: Generation) -> bool {
        self.rulings
            .iter()
            .any(|(_, ruling)| ruling.generation == generation)
    }

    /// Whether a state of `step` that `generation` computed may be spoilt.
    pub fn may_be_spoilt(&self, generation: Generation, step: Step) -> bool {
        let mut rulings = self.rulings.iter();
        rulings.any(|(newest, ruling)| generation <= *newest && step > ruling.good)
    }

    /// Whether the run has undone `step`, so that a state of it from an unknown generation may be spoilt.
    pub fn has_undone(&self, step: Step) -> bool {
        let mut rulings = self.rulings.iter();
        rulings.any(|(_, ruling)| ruling.good < step && step <= ruling.reached)
    }

    pub(super) fn begin_generation(&mut self, placement: &Placement, start: Step) {
        self.passed = self.passed.min(start);
        self.has_had_peers |= placement.devices.len() > 1;
        for placed in &placement.devices {
            let after = self.unchecked_after.entry(placed.device.clone()).or_insert(start);
            *after = start.min(*after);
        }
    }

    pub(super) fn pass(&mut self, placement: &Placement, step: Step, check: &PassedCheck) {
        self.passed = step;
        self.left_out.clone_from(&check.unchecked);
        let members = placement.devices.iter().map(|placed| &placed.device);
        for device in members.filter(|device| !check.unchecked.contains(device)) {
            if check.is_last {
                self.unchecked_after.remove(device);
            } else {
                self.unchecked_after.insert(device.clone(), step);
            }
        }
    }
}

impl JournalState {
    /// Everything follows from the one record, so that no crash can leave a part of it undone.
    pub(super) fn rule(&mut self, ruling: &Ruling) {
        let Ruling { mismatch, good, .. } = ruling;
        self.last_differed = self.generation;
        self.desynced.extend(mismatch.suspects().cloned());
        self.checkpoints.retain(|name, _| name.step() <= *good);
        self.suspect_dropped_after(*good);
        self.outdated.clone_from(&self.ever_placed);
        if ruling.undoes_steps() {
            self.start_from = None;
            self.last_agreed = self.last_agreed.min(*good);
            // A faulty device may have failed to decode them. If they are damaged, they are found again.
            let start = self.start_step();
            for (sample, _) in self.damaged_after.extract_if(.., |_, after| *after >= start) {
                self.damaged.remove(&sample);
            }
        } else {
            self.renew_members();
        }
        if !mismatch.undecided.is_empty() {
            self.paused = true;
            self.paused_by = Some(PauseCause::NoMajority);
            self.checks.disputed = Some(mismatch.step);
        }
        self.checks.faulty.extend(ruling.faulty.iter().cloned());
        self.checks.rulings.push((self.generation, ruling.clone()));
    }
}
