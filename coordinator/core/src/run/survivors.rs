//! The devices that may have a state after their generation has ended.

use std::collections::BTreeMap;
use std::ops::Deref;

use m2t_common::{DeviceId, Step};

use crate::tally::Tally;

/// Each device with the step of its state, once it has reported that.
#[derive(Debug)]
pub(crate) struct SurvivorSteps {
    by_device: BTreeMap<DeviceId, Option<Step>>,
    steps: Tally<Option<Step>>,
}

impl SurvivorSteps {
    pub(crate) fn new(by_device: BTreeMap<DeviceId, Option<Step>>) -> Self {
        let steps = by_device.values().copied().collect();
        Self { by_device, steps }
    }

    pub(crate) fn have_all_answered(&self) -> bool {
        self.steps.least() != Some(None)
    }

    pub(crate) fn newest(&self) -> Option<Step> {
        self.steps.greatest().flatten()
    }

    /// Waits for the answer of a device, unless it has given one.
    pub(crate) fn expect(&mut self, device: &DeviceId) {
        if !self.contains_key(device) {
            self.set(device, None);
        }
    }

    pub(crate) fn set(&mut self, device: &DeviceId, step: Option<Step>) {
        self.remove(device);
        self.by_device.insert(device.clone(), step);
        self.steps.add(step);
    }

    pub(crate) fn remove(&mut self, device: &DeviceId) {
        if let Some(step) = self.by_device.remove(device) {
            self.steps.remove(step);
        }
    }

    pub(crate) fn retain(&mut self, stays: impl Fn(&DeviceId, Option<Step>) -> bool) {
        for (_, step) in self
            .by_device
            .extract_if(.., |device, step| !stays(device, *step))
        {
            self.steps.remove(step);
        }
    }
}

impl Deref for SurvivorSteps {
    type Target = BTreeMap<DeviceId, Option<Step>>;

    fn deref(&self) -> &Self::Target {
        &self.by_device
    }
}
