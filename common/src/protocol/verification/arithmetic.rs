//! Which devices compute alike. Compilers, caches and drivers change the last bits of a result, and no label lists them
//! all. So each trainer computes a trial step on generated inputs, and devices count as equal if their results are.
//!
//! A device that differs here has agreed with nobody, so it is no culprit. It has not touched the group's state either.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;
use serde::{Deserialize, Serialize};

use crate::{DeviceId, MachineName, Step};

/// Another order of summation changes the rounding error by a small factor. A device whose error is more than this
/// multiple of the smallest does not merely round differently.
const MOST_ERROR: f64 = 16.0;

/// Whether devices of different arithmetic may train together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mixing {
    Refused,
    /// The run promises no equal bits, so only doubtful devices are left out.
    Tolerated,
    Allowed,
}

#[derive(Clone, Debug)]
pub struct TrialResult {
    pub device: DeviceId,
    pub hash: i64,
    /// Whether a second trial gave the same.
    pub is_repeatable: bool,
    /// Relative distance from the same computation in float64; 0 if it was not measured.
    pub error: f64,
    /// Whether this very process has committed steps of the run.
    pub has_trained: bool,
}

/// The devices of a group whose trial steps differ.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArithmeticDifference {
    /// The step that they were about to compute.
    pub step: Step,
    pub parties: Vec<Party>,
    /// Whether they left their group. Otherwise they train together.
    pub is_refused: bool,
}

/// Devices that agree with each other.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Party {
    pub devices: BTreeSet<DeviceId>,
    /// Whether one of their processes has committed steps of the run.
    pub has_trained: bool,
    /// Whether they are far less accurate than another party, or cannot repeat their result as another can.
    pub is_doubtful: bool,
}

impl ArithmeticDifference {
    /// Returns `None` if all agree.
    pub fn of(step: Step, results: &[TrialResult], mixing: Mixing) -> Option<Self> {
        let mut by_hash: BTreeMap<i64, Vec<&TrialResult>> = BTreeMap::new();
        for result in results {
            by_hash.entry(result.hash).or_default().push(result);
        }
        if by_hash.len() < 2 {
            return None;
        }

        // Where nothing repeats its bits, a difference says nothing.
        let is_telling = results.iter().any(|result| result.is_repeatable);
        let measured = results
            .iter()
            .filter(|result| result.is_repeatable && result.error > 0.0);
        let least_error = measured.map(|result| result.error).fold(f64::INFINITY, f64::min);

        let mut parties = Vec::new();
        for alike in by_hash.values() {
            let is_credible = alike
                .iter()
                .any(|result| result.is_repeatable && result.error <= MOST_ERROR * least_error);
            parties.push(Party {
                devices: alike.iter().map(|result| result.device.clone()).collect(),
                has_trained: alike.iter().any(|result| result.has_trained),
                is_doubtful: is_telling && !is_credible,
            });
        }
        parties.sort_by(|one, other| one.devices.cmp(&other.devices));

        let is_refused = match mixing {
            Mixing::Refused => is_telling,
            Mixing::Tolerated => parties.iter().any(|party| party.is_doubtful),
            Mixing::Allowed => false,
        };
        Some(Self {
            step,
            parties,
            is_refused,
        })
    }

    /// Returns the party with the run's arithmetic. A run keeps the one that it has, however many devices bring another.
    /// `before` are the machines that computed its last steps.
    pub fn usual(&self, before: &BTreeSet<&MachineName>) -> Option<&Party> {
        self.parties.iter().min_by_key(|party| {
            let machines = party.devices.iter().map(|device| &device.machine).dedup();
            let n_before = machines
                .clone()
                .filter(|machine| before.contains(machine))
                .count();
            Reverse((
                !party.is_doubtful,
                party.has_trained,
                n_before,
                machines.count(),
                party.devices.len(),
            ))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::DeviceIndex;

    /// Machine a has one device, and b has two of another arithmetic.
    fn difference(mixing: Mixing, change: fn(&mut [TrialResult])) -> ArithmeticDifference {
        let mut results = [("a", 0, 1), ("b", 0, 2), ("b", 1, 2)].map(|(machine, index, hash)| TrialResult {
            device: DeviceId {
                machine: machine.parse().unwrap(),
                index: DeviceIndex(index),
            },
            hash,
            is_repeatable: true,
            error: 1e-7 * hash as f64,
            has_trained: false,
        });
        change(&mut results);
        ArithmeticDifference::of(Step(1), &results, mixing).unwrap()
    }

    fn usual(before: &str, change: fn(&mut [TrialResult])) -> String {
        let difference = difference(Mixing::Refused, change);
        let party = difference.usual(&[&before.parse().unwrap()].into()).unwrap();
        party.devices.iter().join(" ")
    }

    #[test]
    fn a_run_keeps_its_arithmetic_unless_that_is_doubtful() {
        assert_eq!(usual("gone", |_| {}), "b:0 b:1");
        assert_eq!(usual("a", |_| {}), "a:0");
        assert_eq!(usual("b", |all| all[0].has_trained = true), "a:0");
        assert_eq!(
            usual("b", |all| all[1..].iter_mut().for_each(|of| of.error = 1e-4)),
            "a:0"
        );
        assert_eq!(usual("a", |all| all[0].is_repeatable = false), "b:0 b:1");
    }

    #[test]
    fn a_run_that_promises_no_bits_refuses_only_doubtful_devices() {
        assert!(!difference(Mixing::Tolerated, |_| {}).is_refused);
        assert!(difference(Mixing::Tolerated, |all| all[0].error = f64::INFINITY).is_refused);
        assert!(!difference(Mixing::Allowed, |all| all[0].error = f64::INFINITY).is_refused);
    }

    #[test]
    fn nobody_is_refused_where_no_device_repeats_its_bits() {
        let noisy = difference(Mixing::Refused, |all| {
            all.iter_mut().for_each(|of| of.is_repeatable = false);
        });
        assert!(!noisy.is_refused);
    }
}
