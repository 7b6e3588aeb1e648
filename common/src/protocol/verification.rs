//! Who checks whom when a step is verified, and what follows from a difference.
//!
//! 1. Before a group trains, its devices compare a trial step on generated inputs (`arithmetic`). Only those that agree in
//!    it check each other.
//! 2. In a verified step, a second device computes each slice again. All devices check at once, because the group waits as
//!    long for one pair as for all.
//! 3. If a pair differs, all devices compute that slice, which tells data from hardware (`inquiry`).
//!
//! Every device derives the same pairs and the same conclusion, without the coordinator.

mod arithmetic;
mod inquiry;

use std::collections::{BTreeMap, BTreeSet};

use derive_more::Display;
use serde::{Deserialize, Serialize};

use crate::{DeviceId, Placement, Step};
pub use arithmetic::{ArithmeticDifference, Mixing, Party, TrialResult};
pub use inquiry::{Fingerprint, InputCause, InputDifference, Inquiry, Mismatch, Testimony};

/// The devices that compute a slice, by their positions in the placement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pair {
    /// Its number among all slices of the batch; with whole ranks, the rank.
    pub slice: usize,
    pub owner: usize,
    pub checker: usize,
}

/// A verified step that was committed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PassedCheck {
    /// Devices for which it proves nothing: they had no partner with their arithmetic and their inputs.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unchecked: BTreeSet<DeviceId>,
    /// Whether the group ends with this step.
    pub is_last: bool,
}

/// A difference between devices, and what became of the steps before it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Display)]
#[display("at step {step}, {cause}; {ruling}")]
pub struct MismatchReport {
    /// The step at which it was found.
    pub step: Step,
    /// What differed, and on which machines.
    pub cause: String,
    /// What became of the earlier steps, in words.
    pub ruling: String,
    /// The last of the earlier steps that still counts.
    pub counts: Step,
    /// Whether the steps after `counts` are still in doubt: neither undone nor accepted.
    pub is_open: bool,
}

/// Pairs each slice's device with another one of the same `arithmetic`, which has a value for each device. The partners
/// move on with `round`.
pub fn pairs(placement: &Placement, arithmetic: &[i64], round: u64) -> Vec<Pair> {
    let mut classes: BTreeMap<i64, Vec<usize>> = BTreeMap::new();
    for (position, kind) in arithmetic.iter().enumerate() {
        classes.entry(*kind).or_default().push(position);
    }

    let mut firsts = vec![0];
    for (position, slices) in placement.slices(1).iter().enumerate() {
        firsts.push(firsts[position] + slices.len());
    }

    let mut pairs = Vec::new();
    for mut peers in classes.into_values().filter(|peers| peers.len() > 1) {
        // The devices of a machine may share a fault. In this order, any shift pairs each machine with another.
        peers.sort_by_key(|position| &placement.devices[*position].device);
        let n_others = peers.len() - 1;
        let shift = (round % n_others as u64) as usize + n_others / 2;

        for (i, &owner) in peers.iter().enumerate() {
            for (j, slice) in (firsts[owner]..firsts[owner + 1]).enumerate() {
                let checker = peers[(i + 1 + (shift + j) % n_others) % peers.len()];
                pairs.push(Pair {
                    slice,
                    owner,
                    checker,
                });
            }
        }
    }

    pairs.sort_by_key(|pair| pair.slice);
    pairs
}

impl PassedCheck {
    /// `agreed` are the pairs whose results were equal.
    pub fn of(placement: &Placement, agreed: &[Pair], is_last: bool) -> Self {
        let checked = BTreeSet::from_iter(agreed.iter().flat_map(|pair| [pair.owner, pair.checker]));
        let devices = placement.devices.iter().enumerate();
        let others = devices.filter(|(position, _)| !checked.contains(position));
        let unchecked = others.map(|(_, placed)| placed.device.clone()).collect();
        Self { unchecked, is_last }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::placement::PreferredRanks;
    use crate::{DeviceIndex, Rank};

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
                assert!(pairs.iter().map(|pair| pair.slice as u32).eq(0..world));
                let checkers: BTreeSet<usize> = pairs.iter().map(|pair| pair.checker).collect();
                assert_eq!(checkers.len(), n as usize, "all devices work at once");
                for pair in pairs {
                    assert!(
                        placement.devices[pair.owner]
                            .ranks
                            .contains(&Rank(pair.slice as u32))
                    );
                    assert_ne!(pair.owner, pair.checker);
                    met.insert((pair.owner, pair.checker));
                }
            }
            assert_eq!(met.len(), (n * (n - 1)) as usize);
        }
    }

    #[test]
    fn every_slice_is_checked_even_on_a_device_without_ranks() {
        let devices = placement(3, 3, 1).devices.into_iter().map(|placed| placed.device);
        let placement = Placement::of_slices(devices.zip([vec![2], vec![2], vec![5, 3]]), 4);
        assert_eq!(placement.devices[1].ranks, []);

        let pairs = pairs(&placement, &[0; 3], 0);
        let owners = Vec::from_iter(pairs.iter().map(|pair| (pair.slice, pair.owner)));
        assert_eq!(owners, [(0, 0), (1, 1), (2, 2), (3, 2)]);
        assert!(pairs.iter().all(|pair| pair.owner != pair.checker));
    }

    #[test]
    fn every_check_compares_each_machine_with_another() {
        let mut placement = placement(4, 2, 2);
        placement.devices.swap(1, 2);
        let machine = |position: usize| &placement.devices[position].device.machine;

        for round in 0..3 {
            let pairs = pairs(&placement, &[0; 4], round);
            assert!(
                pairs
                    .iter()
                    .any(|pair| machine(pair.owner) != machine(pair.checker))
            );
        }
    }

    #[test]
    fn a_device_alone_with_its_arithmetic_is_not_checked() {
        assert_eq!(pairs(&placement(4, 1, 1), &[0], 1), []);
        assert_eq!(pairs(&placement(4, 2, 1), &[0, 1], 1), []);
        let placement = placement(3, 3, 1);
        let pairs = pairs(&placement, &[7, 8, 7], 1);
        let roles = Vec::from_iter(pairs.iter().map(|pair| (pair.owner, pair.checker)));
        assert_eq!(roles, [(0, 2), (2, 0)]);
        let check = PassedCheck::of(&placement, &pairs, false);
        assert_eq!(check.unchecked, [placement.devices[1].device.clone()].into());
    }
}
