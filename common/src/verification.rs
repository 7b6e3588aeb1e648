//! Who checks whom when a step is verified, and what follows from a difference.
//!
//! In a verified step, a second device computes each rank again. All devices check at once, because the group waits as
//! long for one pair as for all. If two results differ, a third device computes the rank, and the one that it does not
//! agree with is wrong. Every device derives the same pairs and the same finding, without the coordinator.

use std::collections::{BTreeMap, BTreeSet};

use derive_more::Display;
use serde::{Deserialize, Serialize};

use crate::{DeviceId, Placement, Rank, Step};

/// The devices that compute a rank, by their positions in the placement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pair {
    pub rank: Rank,
    pub owner: usize,
    pub checker: usize,
    /// Decides if the two differ. `None` if no third device has their arithmetic.
    pub judge: Option<usize>,
}

/// A rank whose two results differ.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dispute {
    pub pair: Pair,
    /// The first tensor that differs, in words.
    pub tensor: String,
    /// Position of the device that was outvoted.
    pub wrong: Option<usize>,
}

/// A verified step that was committed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PassedCheck {
    /// Devices for which it proves nothing: they had no partner, or a difference that only warns.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unchecked: BTreeSet<DeviceId>,
    /// Whether the group ends with this step.
    pub is_last: bool,
}

/// A verified step in which devices differed. It describes the first rank that did.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Display)]
#[display("at step {step}, two devices computed different results for rank {rank}, first in {tensor}")]
pub struct Mismatch {
    pub step: Step,
    pub rank: Rank,
    pub tensor: String,
    /// Devices that two others have outvoted.
    pub culprits: BTreeSet<DeviceId>,
    /// Devices that differed from another while no third one agreed with either.
    pub undecided: BTreeSet<DeviceId>,
    /// Whether the devices dropped the step and left their group. Otherwise this is a warning.
    pub is_discarded: bool,
}

/// Pairs each rank's device with another one of the same `arithmetic`, which has a value for each device. The partners
/// move on with `round`.
pub fn pairs(placement: &Placement, arithmetic: &[i64], round: u64) -> Vec<Pair> {
    let mut classes: BTreeMap<i64, Vec<usize>> = BTreeMap::new();
    for (position, kind) in arithmetic.iter().enumerate() {
        classes.entry(*kind).or_default().push(position);
    }
    let machine = |position: usize| &placement.devices[position].device.machine;
    let mut pairs = Vec::new();
    for peers in classes.values().filter(|peers| peers.len() > 1) {
        let (n, n_others) = (peers.len(), peers.len() - 1);
        // Neighbours often share a machine, and with it a fault, so the first partners are far apart.
        let shift = (round % n_others as u64) as usize + n_others / 2;
        for (i, &owner) in peers.iter().enumerate() {
            for (j, &rank) in placement.devices[owner].ranks.iter().enumerate() {
                let other = |k: usize| peers[(i + 1 + (shift + j + k) % n_others) % n];
                let checker = other(0);
                let mut rest = (1..n_others).map(other);
                let is_apart = |judge: &usize| ![machine(owner), machine(checker)].contains(&machine(*judge));
                let judge = rest.clone().find(is_apart).or_else(|| rest.next());
                pairs.push(Pair {
                    rank,
                    owner,
                    checker,
                    judge,
                });
            }
        }
    }
    pairs.sort_by_key(|pair| pair.rank);
    pairs
}

impl Pair {
    /// Returns the device that is wrong, given with which of the two the judge agrees.
    pub fn outvoted(&self, agrees_with_owner: bool, agrees_with_checker: bool) -> Option<usize> {
        self.judge?;
        match (agrees_with_owner, agrees_with_checker) {
            (true, false) => Some(self.checker),
            (false, true) => Some(self.owner),
            _ => None,
        }
    }
}

impl PassedCheck {
    pub fn of(placement: &Placement, pairs: &[Pair], mismatch: Option<&Mismatch>, is_last: bool) -> Self {
        let paired: BTreeSet<usize> = pairs.iter().map(|pair| pair.owner).collect();
        let devices = placement.devices.iter().enumerate();
        let alone = devices.filter(|(position, _)| !paired.contains(position));
        let mut unchecked: BTreeSet<DeviceId> = alone.map(|(_, placed)| placed.device.clone()).collect();
        unchecked.extend(mismatch.into_iter().flat_map(Mismatch::suspects).cloned());
        Self { unchecked, is_last }
    }
}

impl Mismatch {
    /// Returns `None` without a dispute.
    pub fn of(step: Step, placement: &Placement, disputes: &[Dispute], is_discarded: bool) -> Option<Self> {
        let first = disputes.first()?;
        let device = |position: usize| placement.devices[position].device.clone();
        let culprits: BTreeSet<DeviceId> = disputes.iter().filter_map(|of| of.wrong).map(device).collect();
        let open = disputes.iter().filter(|dispute| dispute.wrong.is_none());
        let undecided = open.flat_map(|dispute| [dispute.pair.owner, dispute.pair.checker]);
        Some(Self {
            step,
            rank: first.pair.rank,
            tensor: first.tensor.clone(),
            undecided: &undecided.map(device).collect() - &culprits,
            culprits,
            is_discarded,
        })
    }

    /// Returns the devices that are wrong, or may be.
    pub fn suspects(&self) -> impl Iterator<Item = &DeviceId> {
        self.culprits.iter().chain(&self.undecided)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::DeviceIndex;
    use crate::placement::PreferredRanks;

    fn placement(world: u32, n_machines: u32, n_each: u32) -> Placement {
        let device = |i: u32| DeviceId {
            machine: format!("m{:02}", i / n_each).parse().unwrap(),
            index: DeviceIndex(i % n_each),
        };
        let devices: Vec<DeviceId> = (0..n_machines * n_each).map(device).collect();
        Placement::place(world, &devices, &PreferredRanks::new()).unwrap()
    }

    #[test]
    fn every_rank_has_another_device_and_every_device_meets_every_other() {
        for (world, n) in [(2, 2), (4, 3), (4, 4), (32, 7)] {
            let placement = placement(world, n, 1);
            let mut met = BTreeSet::new();
            for round in 0..u64::from(n - 1) {
                let pairs = pairs(&placement, &vec![0; n as usize], round);
                assert!(pairs.iter().map(|pair| pair.rank.0).eq(0..world));
                let checkers: BTreeSet<usize> = pairs.iter().map(|pair| pair.checker).collect();
                assert_eq!(checkers.len(), n as usize, "all devices work at once");
                for pair in pairs {
                    assert!(placement.devices[pair.owner].ranks.contains(&pair.rank));
                    let all = [pair.owner, pair.checker].into_iter().chain(pair.judge);
                    assert_eq!(BTreeSet::from_iter(all).len(), n.min(3) as usize, "{pair:?}");
                    met.insert((pair.owner, pair.checker));
                }
            }
            assert_eq!(met.len(), (n * (n - 1)) as usize);
        }
    }

    #[test]
    fn the_judge_is_on_a_third_machine_if_there_is_one() {
        let placement = placement(24, 3, 8);
        for pair in (0..23).flat_map(|round| pairs(&placement, &[0; 24], round)) {
            let judge = pair.judge.unwrap() / 8;
            assert!(judge != pair.owner / 8 && judge != pair.checker / 8, "{pair:?}");
        }
    }

    #[test]
    fn a_device_alone_with_its_arithmetic_is_not_checked() {
        assert_eq!(pairs(&placement(4, 1, 1), &[0], 1), []);
        assert_eq!(pairs(&placement(4, 2, 1), &[0, 1], 1), []);
        let placement = placement(3, 3, 1);
        let pairs = pairs(&placement, &[7, 8, 7], 1);
        let roles = Vec::from_iter(pairs.iter().map(|pair| (pair.owner, pair.checker, pair.judge)));
        assert_eq!(roles, [(0, 2, None), (2, 0, None)]);
        let check = PassedCheck::of(&placement, &pairs, None, false);
        assert_eq!(check.unchecked, [placement.devices[1].device.clone()].into());
    }
}
