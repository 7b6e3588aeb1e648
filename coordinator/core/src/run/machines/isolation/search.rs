//! Which machines the search leaves out in each attempt.
//!
//! A group that fails tells only that at least one of its machines is faulty. A round first tries large groups, which find a
//! single faulty machine and then train at once. It goes on with pairs, the smallest groups that use the network. A machine that
//! trains alone shows nothing about its port, so that is the last attempt, and the next round follows later.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use m2t_common::MachineName;

/// Most large groups of a round. If the run can spare so few machines that there would be more, pairs are quicker.
const N_LARGE: usize = 8;
/// Most pairs of a round. They suffice for any faults among 8 machines, and for 64 machines of which most are healthy.
const N_PAIRS: usize = 32;
pub(super) const LONGEST_ROUND: usize = N_LARGE + N_PAIRS + 1;

/// The machines that could train, if the network allowed it.
#[derive(Debug)]
pub(super) struct Candidates {
    /// Each with its number of devices, largest first.
    machines: Vec<(MachineName, usize)>,
    /// Fewest devices with which the run trains.
    n_needed: usize,
}

impl Candidates {
    pub(super) fn new(mut machines: Vec<(MachineName, usize)>, n_needed: usize) -> Self {
        machines.sort_by_key(|(_, n_devices)| Reverse(*n_devices));
        Self { machines, n_needed }
    }

    /// Splits the machines of a group into the largest sets without which the run can train. The smallest machines come first.
    pub(super) fn spare_sets(&self, placed: &BTreeSet<MachineName>) -> Vec<Vec<MachineName>> {
        let n_devices = |set: &[&(MachineName, usize)]| set.iter().map(|(_, n)| n).sum::<usize>();
        let n_all = n_devices(&Vec::from_iter(&self.machines));
        let can_spare = |set: &[&(MachineName, usize)]| n_devices(set) + self.n_needed <= n_all;

        let placed = Vec::from_iter(self.machines.iter().filter(|(name, _)| placed.contains(name)));
        let largest = (placed.len().div_ceil(2)).min(self.machines.len().saturating_sub(2));
        let size = (2..=largest).rfind(|size| placed.chunks(*size).all(can_spare));
        let sets = placed.chunks(size.unwrap_or(1)).filter(|set| can_spare(set));
        let names = |set: &[&(MachineName, usize)]| Vec::from_iter(set.iter().map(|(name, _)| name.clone()));

        let sets = Vec::from_iter(sets.rev().map(names));
        if sets.len() > N_LARGE { Vec::new() } else { sets }
    }

    /// Returns what the rest of a round leaves out: all but a pair, and in the end all but the largest machine. `n_tried` counts the
    /// pairs of earlier rounds, and returns to 0 after the last pair.
    pub(super) fn small_groups(&self, n_tried: &mut usize) -> Vec<Vec<MachineName>> {
        let n_machines = self.machines.len();
        let Some(n_fewest) = self.n_fewest().filter(|n| *n < n_machines && n_machines > 2) else {
            return Vec::new();
        };

        let mut untried = pairs(n_machines, n_fewest).skip(*n_tried);
        let mut sets = Vec::from_iter(untried.by_ref().take(N_PAIRS).map(|pair| self.all_but(&pair)));
        *n_tried = untried.next().map_or(0, |_| *n_tried + N_PAIRS);

        if n_fewest == 1 {
            sets.push(self.all_but(&[0]));
        }
        sets
    }

    /// Returns the fewest machines that have enough devices.
    fn n_fewest(&self) -> Option<usize> {
        let mut n_devices = 0;
        for (index, (_, n_own)) in self.machines.iter().enumerate() {
            n_devices += n_own;
            if n_devices >= self.n_needed {
                return Some(index + 1);
            }
        }
        None
    }

    fn all_but(&self, kept: &[usize]) -> Vec<MachineName> {
        let all = self.machines.iter().enumerate();
        let others = all.filter(|(index, _)| !kept.contains(index));
        others.map(|(_, (name, _))| name.clone()).collect()
    }
}

/// Returns pairs of which one is healthy if `n_healthy` machines are, and at least two.
///
/// These are the pairs within blocks of 2 machines, then within blocks of 4, and so on. Once there are fewer blocks than healthy
/// machines, two of those share a block. So the fewer machines are faulty, the earlier a healthy pair comes.
fn pairs(n_machines: usize, n_healthy: usize) -> impl Iterator<Item = [usize; 2]> {
    let mut block = 2;
    while n_machines.div_ceil(block) >= n_healthy.max(2) {
        block *= 2;
    }

    let all = (1..block).flat_map(move |mask| (0..n_machines).map(move |index| [index, index ^ mask]));
    all.filter(move |[first, second]| first < second && *second < n_machines)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_set_of_enough_healthy_machines_contains_a_pair() {
        for n_machines in 2..=11 {
            for healthy in (0..1u32 << n_machines).filter(|set| set.count_ones() >= 2) {
                let n_healthy = healthy.count_ones() as usize;
                let is_healthy = |pair: [usize; 2]| pair.iter().all(|index| (healthy >> index) & 1 == 1);
                assert!(pairs(n_machines, n_healthy).any(is_healthy), "{healthy:b}");
            }
        }
    }

    #[test]
    fn one_round_suffices_for_8_machines_and_for_a_healthy_majority_of_64() {
        assert!(pairs(8, 2).count() <= N_PAIRS && pairs(64, 33).count() <= N_PAIRS);
    }
}
