//! Model of devices that compute wrongly, and of the checks that catch them.
//!
//! The digest of a state names the devices that have spoilt it, and when, so the invariants see that in every record.

use std::collections::BTreeSet;

use m2t_common::verification::{Dispute, Mismatch, PassedCheck, pairs};
use m2t_common::{DeviceId, Placement, Step};

/// The wrong results that a state contains, each as `DEVICE@STEP`.
pub(crate) type Spoilers = BTreeSet<String>;

#[derive(Debug, Default)]
pub(crate) struct Arithmetic {
    pub(crate) verify_every: u64,
    /// They err in every step, each in its own way, until the journal has a ruling against them.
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
        let agree = |one, other| !is_wrong(one) && !is_wrong(other);
        let disputed = pairs.iter().filter(|pair| !agree(pair.owner, pair.checker));
        let disputes = disputed.map(|&pair| {
            let agrees_with = |other| pair.judge.is_some_and(|judge| agree(judge, other));
            Dispute {
                pair,
                tensor: "the loss".to_owned(),
                wrong: pair.outvoted(agrees_with(pair.owner), agrees_with(pair.checker)),
            }
        });
        outcome.mismatch = Mismatch::of(Step(step), placement, &Vec::from_iter(disputes), true);
        outcome.check = Some(PassedCheck::of(placement, &pairs, None, is_last));
        outcome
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
