//! Model of devices that compute wrongly, and of the checks that catch them.
//!
//! The digest of a state names the devices that have spoilt it, and when, so the invariants see that in every record.

use std::collections::BTreeSet;

use m2t_common::protocol::verification::{Fingerprint, Inquiry, Mismatch, PassedCheck, Testimony, pairs};
use m2t_common::{DeviceId, Placement, Rank, Step};

/// The wrong results that a state contains, each as `DEVICE@STEP`.
pub(crate) type Spoilers = BTreeSet<String>;

#[derive(Debug, Default)]
pub(crate) struct Arithmetic {
    pub(crate) verify_every: u64,
    /// They err in every step until the journal has a ruling against them. Those of one machine err alike, and agree.
    pub(crate) wrong: BTreeSet<DeviceId>,
    pub(crate) ever_wrong: BTreeSet<DeviceId>,
}

/// What all devices of a group make of a step.
#[derive(Clone, Debug, Default)]
pub(crate) struct Outcome {
    pub(crate) spoilers: Spoilers,
    pub(crate) check: Option<PassedCheck>,
    pub(crate) mismatch: Option<Mismatch>,
}

impl Arithmetic {
    /// Computes the step that leads to `step`, from states with these spoilers.
    pub(crate) fn step(&self, placement: &Placement, step: u64, is_last: bool, before: &Spoilers) -> Outcome {
        let device = |position: usize| &placement.devices[position].device;
        let (n, is_wrong) = (placement.devices.len(), |position| {
            self.wrong.contains(device(position))
        });
        let mut outcome = Outcome::default();
        outcome.spoilers.clone_from(before);
        outcome.spoilers.extend(
            (0..n)
                .filter(|i| is_wrong(*i))
                .map(|i| format!("{}@{step}", device(i))),
        );
        if n == 1 || !(is_last || step.is_multiple_of(self.verify_every)) {
            return outcome;
        }
        let pairs = pairs(placement, &vec![0; n], step / self.verify_every);
        let result = |position| self.result(device(position));
        if let Some(pair) = pairs
            .iter()
            .find(|pair| result(pair.owner) != result(pair.checker))
        {
            outcome.mismatch = self.inquire(placement, Step(step), Rank(pair.slice as u32));
        }
        outcome.check = Some(PassedCheck::of(placement, &pairs, is_last));
        outcome
    }

    fn result(&self, device: &DeviceId) -> i64 {
        let of_machine = device.machine.to_string().bytes().map(i64::from).sum();
        if self.wrong.contains(device) {
            of_machine
        } else {
            0
        }
    }

    fn inquire(&self, placement: &Placement, step: Step, rank: Rank) -> Option<Mismatch> {
        let testimonies = placement.devices.iter().map(|placed| Testimony {
            device: placed.device.clone(),
            arithmetic: 0,
            model: 0,
            // A trial step shows only some faults.
            has_changed: self.wrong.contains(&placed.device) && step.0.is_multiple_of(4),
            state: 0,
            earlier: None,
            now: Fingerprint {
                tensors: vec![self.result(&placed.device)],
                ..Fingerprint::default()
            },
        });

        let inquiry = Inquiry {
            step,
            rank,
            files: &[],
            tensors: &["the loss".to_owned()],
            testimonies: &Vec::from_iter(testimonies),
        };
        inquiry.fault()
    }
}

pub(crate) fn digest(step: u64, spoilers: &Spoilers) -> String {
    spoilers.iter().fold(format!("d{step}"), |digest, spoiler| {
        format!("{digest} {spoiler}")
    })
}

pub(crate) fn spoilers(digest: &str) -> Spoilers {
    digest.split(' ').skip(1).map(str::to_owned).collect()
}
