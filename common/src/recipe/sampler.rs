//! Which samples a rank trains on in which step: a pure function of seed, step and rank.
//!
//! Epoch e visits a permutation of `0..N` that depends on (seed, e). With global batch B, step s of the epoch
//! takes the positions `[s·B, (s+1)·B)`. Rank r takes the slice `[s·B + r·b, s·B + (r+1)·b)` of them. The
//! last `N mod B` positions are dropped, as published. Epoch and step therefore determine which samples are
//! done, in any placement, and a run resumes exactly even within an epoch.
//!
//! A recipe may keep K samples out of training. They are spread evenly over `0..N`, and so over the classes. The epochs
//! then permute the other N − K.
//!
//! The permutation is a Feistel network, because it gives the sample at any position in constant memory,
//! without building the whole permutation. A device that joins at step 4,000 of an epoch of 1,281,167 images
//! starts at once.

use serde::{Deserialize, Serialize};

use crate::ids::{Rank, Step};
use crate::recipe::random::RandomStream;
use crate::recipe::slice::Slice;

/// Number of a file in the sorted index of the data set, `0..N`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Sample(pub u64);

/// A pseudo-random permutation of `0..n`, evaluated at any point.
#[derive(Clone, Debug)]
pub struct Permutation {
    n: u64,
    half_bits: u32,
    keys: [u64; Self::ROUNDS],
}

impl Permutation {
    const ROUNDS: usize = 6;

    pub fn new(n: u64, seed: u64, epoch: u64) -> Self {
        let mut stream = RandomStream::new("epoch permutation", &[seed, epoch]);
        let bits = (u64::BITS - n.saturating_sub(1).leading_zeros()).max(2);
        Self {
            n,
            half_bits: bits.div_ceil(2),
            keys: std::array::from_fn(|_| stream.bits()),
        }
    }

    /// Returns the value at position `i`, which must be below n. Uses cycle-walking: the network permutes a
    /// power of four, at most 4n, and is applied again until the result is below n.
    pub fn at(&self, i: u64) -> u64 {
        assert!(i < self.n, "position {i} is outside a permutation of {}", self.n);
        let mut value = self.network(i);
        while value >= self.n {
            value = self.network(value);
        }
        value
    }

    fn network(&self, value: u64) -> u64 {
        let mask = (1u64 << self.half_bits) - 1;
        let mut left = value >> self.half_bits;
        let mut right = value & mask;
        for key in self.keys {
            (left, right) = (right, left ^ (mix(right ^ key) & mask));
        }
        (left << self.half_bits) | right
    }
}

/// The finaliser of splitmix64.
fn mix(mut z: u64) -> u64 {
    z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    z ^ (z >> 31)
}

/// Number of epochs that draw new views; later epochs repeat them. With 0, every epoch draws new views.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ViewCycle(pub u32);

impl ViewCycle {
    pub fn source_epoch(self, epoch: u64) -> u64 {
        match u64::from(self.0) {
            0 => epoch,
            n => epoch % n,
        }
    }
}

/// Assigns the samples of a data set to the steps and ranks of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DistributedSampler {
    pub seed: u64,
    /// N, the number of images in the data set.
    pub n_samples: u64,
    /// K, those of them that no step trains on.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub n_kept_out: u64,
    pub world: u32,
    /// b, the images of a rank in a step. The global batch is B = world · b.
    pub batch_per_rank: u32,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde asks so")]
pub(crate) fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl DistributedSampler {
    /// Returns N − K.
    pub fn n_trained(&self) -> u64 {
        self.n_samples.saturating_sub(self.n_kept_out)
    }

    /// Returns the samples that no step trains on, in ascending order: each ends one of K equal parts of the data set.
    pub fn kept_out(&self) -> impl Iterator<Item = Sample> + use<> {
        let n = u128::from(self.n_samples);
        let k = u128::from(self.n_kept_out.min(self.n_samples));
        (1..=k).map(move |part| Sample(((part * n).div_ceil(k) - 1) as u64))
    }

    /// Returns the sample at `place` among the others.
    fn trained(&self, place: u64) -> Sample {
        Sample((u128::from(place) * u128::from(self.n_samples) / u128::from(self.n_trained())) as u64)
    }

    /// Returns the samples that a run of `n_steps` may train on.
    pub fn trained_in(&self, n_steps: u64) -> impl Iterator<Item = Sample> {
        let n = match n_steps > self.steps_per_epoch() {
            true => self.n_trained(),
            false => n_steps * self.global_batch(),
        };
        let first_epoch = Permutation::new(self.n_trained(), self.seed, 0);
        (0..n).map(move |place| self.trained(first_epoch.at(place)))
    }

    /// Returns B, the images of a step over all ranks.
    pub fn global_batch(&self) -> u64 {
        u64::from(self.world) * u64::from(self.batch_per_rank)
    }

    /// Returns ⌊(N − K) / B⌋, or 0 if the batch is empty.
    pub fn steps_per_epoch(&self) -> u64 {
        self.n_trained().checked_div(self.global_batch()).unwrap_or(0)
    }

    /// Returns the epoch of `step`, the step about to be taken. Both count from 0.
    pub fn epoch(&self, step: Step) -> u64 {
        step.0 / self.steps_per_epoch()
    }

    pub fn step_in_epoch(&self, step: Step) -> u64 {
        step.0 % self.steps_per_epoch()
    }

    /// Returns the epoch of `step`, and the samples of `rank` in batch order.
    pub fn samples(&self, step: Step, rank: Rank) -> (u64, Vec<Sample>) {
        let slice = Slice::of_rank(rank, self.batch_per_rank);
        (self.epoch(step), self.samples_of(step, slice))
    }

    /// Returns the samples of a slice in batch order.
    pub fn samples_of(&self, step: Step, slice: Slice) -> Vec<Sample> {
        let epoch = self.epoch(step);
        let permutation = Permutation::new(self.n_trained(), self.seed, epoch);
        let first = self.step_in_epoch(step) * self.global_batch();
        slice
            .positions()
            .map(|i| self.trained(permutation.at(first + i)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn views_come_again_after_as_many_epochs_as_draw_their_own() {
        let seen = |draws| [0, 1, 2, 3, 4].map(|epoch| ViewCycle(draws).source_epoch(epoch));
        assert_eq!(seen(0), [0, 1, 2, 3, 4]);
        assert_eq!(seen(1), [0; 5]);
        assert_eq!(seen(3), [0, 1, 2, 0, 1]);
    }

    proptest! {
        #[test]
        fn every_size_is_permuted(n in 1u64..2_000, seed: u64, epoch in 0u64..5) {
            let permutation = Permutation::new(n, seed, epoch);
            let seen: BTreeSet<u64> = (0..n).map(|i| permutation.at(i)).collect();
            prop_assert_eq!(seen.len() as u64, n);
            prop_assert_eq!(seen.last().copied(), Some(n - 1));
        }

        #[test]
        fn an_epoch_takes_each_position_once(world in 1u32..9, batch_per_rank in 1u32..5, spare in 0u64..20, seed: u64) {
            let b = u64::from(world * batch_per_rank);
            let sampler = DistributedSampler { seed, n_samples: b * 3 + spare % b, n_kept_out: 0, world, batch_per_rank };
            prop_assert_eq!(sampler.steps_per_epoch(), 3);
            for epoch in 0..2u64 {
                let mut seen = BTreeSet::new();
                for (step, rank) in (0..3).flat_map(|s| (0..world).map(move |r| (Step(epoch * 3 + s), Rank(r)))) {
                    let (its_epoch, samples) = sampler.samples(step, rank);
                    prop_assert_eq!(its_epoch, epoch);
                    for sample in samples {
                        prop_assert!(sample.0 < sampler.n_samples);
                        prop_assert!(seen.insert(sample), "{:?} twice", sample);
                    }
                }
                prop_assert_eq!(seen.len() as u64, 3 * b);
            }
        }
    }

    #[test]
    fn the_ranks_of_two_worlds_cut_the_same_batch() {
        let all = |world, batch_per_rank| -> Vec<Sample> {
            let sampler = DistributedSampler {
                seed: 7,
                n_samples: 1_000,
                n_kept_out: 0,
                world,
                batch_per_rank,
            };
            (0..world)
                .flat_map(|r| sampler.samples(Step(43), Rank(r)).1)
                .collect()
        };
        assert_eq!(all(4, 6), all(2, 12));
    }

    #[test]
    fn epochs_and_neighbours_are_unalike() {
        let n = 10_000;
        let first = Permutation::new(n, 1, 0);
        let second = Permutation::new(n, 1, 1);
        assert!((0..n).filter(|&i| first.at(i) == second.at(i)).count() < 20);
        // The mean distance of neighbours in a random order is n/3.
        let mean = (1..n).map(|i| first.at(i).abs_diff(first.at(i - 1))).sum::<u64>() / (n - 1);
        assert!((3_100..3_550).contains(&mean), "{mean}");
    }

    #[test]
    fn an_epoch_and_the_samples_that_are_kept_out_are_all_samples() {
        for (n_samples, n_kept_out) in (2..60).flat_map(|n| (0..n).map(move |k| (n, k))) {
            let sampler = DistributedSampler {
                seed: 3,
                n_samples,
                n_kept_out,
                world: 1,
                batch_per_rank: 1,
            };
            let steps = (0..sampler.steps_per_epoch()).map(Step);
            let mut all = Vec::from_iter(steps.flat_map(|step| sampler.samples(step, Rank(0)).1));
            all.extend(sampler.kept_out());
            all.sort_unstable();
            assert!(all.into_iter().eq((0..n_samples).map(Sample)), "{sampler:?}");
        }
    }
}
