//! Splits a batch over devices so that a step ends as early as possible.
//!
//! The planner deals the batch out piece by piece, each to the device that would be done with it first. With whole ranks, a piece
//! is a rank. With elastic batches, a device's first piece is half a rank, and every further one a single image. A device that
//! gets no piece would slow the others down, and stands by.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use itertools::Itertools;
use serde::{Deserialize, Serialize};

use super::{Placement, PreferredRanks};
use crate::ids::{DeviceId, Rank};

/// The factor in speed that is worth other BatchNorm groups than the recipe's, or a regroup.
pub const CLEAR_GAIN: f64 = 1.05;
/// BatchNorm needs two images.
const SMALLEST_SLICE: u32 = 2;

/// Each device's time per image, as a multiple of a typical device's. That of an unlisted device is 1.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(from = "Vec<(DeviceId, f64)>", into = "Vec<(DeviceId, f64)>")]
pub struct Slowdowns(pub BTreeMap<DeviceId, f64>);

#[derive(Clone, Copy, Debug)]
pub struct Planner<'a> {
    pub world: u32,
    pub batch_per_rank: u32,
    /// At least a rank; `None` keeps the ranks whole.
    pub largest_slice: Option<u32>,
    /// So many devices take part, however slow they are.
    pub min_devices: usize,
    /// Whether a device of a second machine takes part, if only its speed would keep it out.
    pub needs_second_machine: bool,
    /// The device whose state the generation starts from. It takes part, and the first `world` devices are preferred to the
    /// others, because they may have that state too.
    pub source: Option<&'a DeviceId>,
    pub slowdowns: &'a Slowdowns,
    pub homes: &'a PreferredRanks,
}

/// The images in a device's first piece, in each further one, and at most in a slice.
#[derive(Clone, Copy)]
struct Pieces {
    first: u32,
    further: u32,
    largest_slice: u32,
}

/// A device, and its images in each step.
type Share<'a> = (&'a DeviceId, u32);

impl Slowdowns {
    pub fn of(&self, device: &DeviceId) -> f64 {
        self.0.get(device).copied().unwrap_or(1.0)
    }

    /// Returns the sum of the devices' speeds, in typical devices.
    pub fn speed<'a>(&self, devices: impl IntoIterator<Item = &'a DeviceId>) -> f64 {
        devices.into_iter().map(|device| self.of(device).recip()).sum()
    }

    /// Returns how long a step takes, as the images that a typical device computes in that time.
    pub fn step_time(&self, placement: &Placement, batch_per_rank: u32) -> f64 {
        let devices = placement.devices.iter();
        devices
            .map(|placed| placed.n_images(batch_per_rank) as f64 * self.of(&placed.device))
            .fold(0.0, f64::max)
    }
}

impl From<Vec<(DeviceId, f64)>> for Slowdowns {
    fn from(list: Vec<(DeviceId, f64)>) -> Self {
        Self(list.into_iter().collect())
    }
}

impl From<Slowdowns> for Vec<(DeviceId, f64)> {
    fn from(slowdowns: Slowdowns) -> Self {
        slowdowns.0.into_iter().collect()
    }
}

impl Planner<'_> {
    /// Returns the images in the largest slice of an elastic run whose devices have the memory: 4/3 of a rank.
    pub fn largest_slice_for(batch_per_rank: u32) -> u32 {
        batch_per_rank + batch_per_rank.div_ceil(3)
    }

    /// Returns `None` without devices. The ranks stay whole unless slices are clearly faster.
    pub fn plan(&self, devices: &[DeviceId]) -> Option<Placement> {
        if devices.is_empty() || self.world == 0 {
            return None;
        }

        let rank = self.batch_per_rank;
        let devices = self.by_preference(devices);
        let whole = self.place(
            &devices,
            Pieces {
                first: rank,
                further: rank,
                largest_slice: rank,
            },
        );
        let Some(largest_slice) = self.largest_slice.filter(|largest| *largest > SMALLEST_SLICE) else {
            return Some(whole);
        };

        let first = (rank / 2).max(SMALLEST_SLICE);
        let sliced = self.place(
            &devices,
            Pieces {
                first,
                further: 1,
                largest_slice,
            },
        );
        let gain = self.slowdowns.step_time(&whole, rank) / self.slowdowns.step_time(&sliced, rank);
        Some(if gain >= CLEAR_GAIN { sliced } else { whole })
    }

    /// Orders the devices for the case that they are equally fast, and more than the ranks.
    fn by_preference<'a>(&self, devices: &'a [DeviceId]) -> Vec<&'a DeviceId> {
        let mut ordered = Vec::from_iter(devices.iter().enumerate());
        ordered.sort_by_cached_key(|&(position, device)| {
            let lacks_state = self.source.is_some() && position >= self.world as usize;
            let home = self.homes.get(device);
            (lacks_state, home.is_none(), home, device)
        });
        ordered.into_iter().map(|(_, device)| device).dedup().collect()
    }

    fn place(&self, devices: &[&DeviceId], pieces: Pieces) -> Placement {
        let mut shares = Vec::from_iter(devices.iter().copied().zip(self.deal(devices, pieces)));
        shares.retain(|(_, n_images)| *n_images > 0);

        let ordered = match shares
            .iter()
            .all(|(_, n_images)| *n_images == self.batch_per_rank)
        {
            true => self.by_home(shares),
            false => by_machine(shares),
        };
        let slices = ordered
            .into_iter()
            .map(|(device, n_images)| (device.clone(), cut(n_images, pieces.largest_slice)));
        Placement::of_slices(slices, self.batch_per_rank)
    }

    /// Returns the images of each device.
    fn deal(&self, devices: &[&DeviceId], pieces: Pieces) -> Vec<u32> {
        let slowdowns = Vec::from_iter(devices.iter().map(|device| self.slowdowns.of(device)));
        let mut n_images = vec![0; devices.len()];
        let mut n_left = self.world * self.batch_per_rank;

        // The bits of positive numbers have the order of the numbers.
        let mut required = Vec::from_iter(0..devices.len());
        required.sort_by_key(|&i| (Some(devices[i]) != self.source, slowdowns[i].to_bits()));
        let mut n_required = self.min_devices;
        if self.needs_second_machine
            && !slowdowns.iter().all_equal()
            && let Some(other) = required
                .iter()
                .position(|&i| devices[i].machine != devices[required[0]].machine)
        {
            required[1..=other].rotate_right(1);
            n_required = n_required.max(2);
        }

        for i in required
            .into_iter()
            .take(n_required.clamp(1, self.world as usize))
        {
            n_images[i] = pieces.first;
            n_left -= pieces.first;
        }

        // Of equally good devices, an idle one comes first. The others take turns by machine, to spread the loaders' work.
        let turns = turns_by_machine(devices);
        let offer = |i: usize, n_own: u32| {
            let (piece, turn) = if n_own == 0 {
                (pieces.first, 0)
            } else {
                (pieces.further, turns[i])
            };
            let done_at = f64::from(n_own + piece) * slowdowns[i];
            Reverse((done_at.to_bits(), turn, i, piece))
        };

        let mut offers = BinaryHeap::from_iter((0..devices.len()).map(|i| offer(i, n_images[i])));
        while let Some(Reverse((_, _, i, piece))) = offers.pop() {
            if piece <= n_left {
                n_images[i] += piece;
                n_left -= piece;
                offers.push(offer(i, n_images[i]));
            }
        }
        n_images
    }

    /// Gives each device its earlier rank back, which keeps the status easy to read.
    fn by_home<'a>(&self, shares: Vec<Share<'a>>) -> Vec<Share<'a>> {
        let mut owners = BTreeMap::new();
        let mut others = Vec::new();
        for share in shares {
            match self.homes.get(share.0) {
                Some(home) if home.0 < self.world && !owners.contains_key(home) => {
                    owners.insert(*home, share);
                }
                _ => others.push(share),
            }
        }

        let mut others = others.into_iter();
        (0..self.world)
            .filter_map(|rank| owners.remove(&Rank(rank)).or_else(|| others.next()))
            .collect()
    }
}

/// Keeps the devices of each machine together, so that a ring crosses the network as rarely as it can.
fn by_machine(mut shares: Vec<Share<'_>>) -> Vec<Share<'_>> {
    let first = shares.first().map(|&(device, _)| &device.machine);
    shares.sort_by_key(|&(device, _)| (Some(&device.machine) != first, &device.machine));
    shares
}

/// Numbers the devices of each machine from 1.
fn turns_by_machine(devices: &[&DeviceId]) -> Vec<u32> {
    let mut counts = BTreeMap::new();
    let mut turns = Vec::new();
    for device in devices {
        let count = counts.entry(&device.machine).or_insert(0);
        *count += 1;
        turns.push(*count);
    }
    turns
}

/// Cuts a share into as few slices as possible, of nearly equal size.
fn cut(n_images: u32, largest: u32) -> Vec<u32> {
    let n_slices = n_images.div_ceil(largest);
    (0..n_slices)
        .map(|i| n_images / n_slices + u32::from(i < n_images % n_slices))
        .collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::ids::DeviceIndex;

    /// Plans for machines of 8 devices with these slowdowns. Returns the placement and its step time.
    fn planned(
        world: u32,
        batch_per_rank: u32,
        largest_slice: Option<u32>,
        slowdowns: &[f64],
    ) -> (Placement, f64) {
        let devices = Vec::from_iter((0..slowdowns.len() as u32).map(|i| DeviceId {
            machine: format!("m{}", i / 8).parse().unwrap(),
            index: DeviceIndex(i % 8),
        }));
        let slowdowns = &Slowdowns(devices.iter().cloned().zip(slowdowns.iter().copied()).collect());
        let homes = &PreferredRanks::new();
        let planner = Planner {
            world,
            batch_per_rank,
            largest_slice,
            min_devices: 1,
            needs_second_machine: false,
            source: None,
            slowdowns,
            homes,
        };

        let placement = planner.plan(&devices).unwrap();
        let time = slowdowns.step_time(&placement, batch_per_rank);
        (placement, time)
    }

    fn n_ranks(placement: &Placement) -> Vec<usize> {
        placement
            .devices
            .iter()
            .map(|placed| placed.ranks.len())
            .collect()
    }

    #[test]
    fn whole_ranks_follow_the_speeds_and_a_device_that_would_hold_the_others_up_gets_none() {
        assert_eq!(n_ranks(&planned(8, 16, None, &[1.0, 3.0]).0), [6, 2]);
        assert_eq!(n_ranks(&planned(2, 16, None, &[1.0, 3.0]).0), [2]);
    }

    #[test]
    fn extra_ranks_are_spread_over_the_machines() {
        let by_device = n_ranks(&planned(32, 16, None, &[1.0; 24]).0);
        assert_eq!(
            Vec::from_iter(by_device.chunks(8).map(|machine| machine.iter().sum::<usize>())),
            [11, 11, 10]
        );
    }

    #[test]
    fn slices_keep_the_speed_proportional_and_use_spare_devices() {
        for (world, n_devices, time) in [(32, 24, 43.0), (128, 120, 35.0), (128, 127, 33.0), (8, 16, 16.0)] {
            assert_eq!(planned(world, 32, Some(43), &vec![1.0; n_devices]).1, time);
        }
    }

    proptest! {
        #[test]
        fn every_image_is_in_one_slice_of_a_permitted_size(
            world in 1u32..40, rank in 2u32..70, extra in 0u32..20, slowdowns in prop::collection::vec(0.2f64..9.0, 1..60)
        ) {
            let (placement, time) = planned(world, rank, Some(rank + extra), &slowdowns);
            let slices = placement.slices(rank).concat();
            prop_assert!(slices.iter().cloned().flatten().eq(0..u64::from(world * rank)));
            prop_assert!(placement.devices.iter().flat_map(|placed| placed.ranks.clone()).eq((0..world).map(Rank)));

            let permitted = u64::from((rank / 2).max(2))..=u64::from(rank + extra);
            prop_assert!(slices.iter().all(|slice| permitted.contains(&(slice.end - slice.start))));
            prop_assert!(time <= planned(world, rank, None, &slowdowns).1);
        }

        #[test]
        fn whole_ranks_are_optimal_so_another_device_never_slows_a_step(
            world in 1u32..40, slowdowns in prop::collection::vec(0.2f64..9.0, 2..60)
        ) {
            let (placement, time) = planned(world, 1, None, &slowdowns);
            let n_sooner: f64 = slowdowns.iter().map(|slowdown| (time * 0.999_999 / slowdown).floor()).sum();
            prop_assert!(!placement.is_elastic() && n_sooner < f64::from(world));
            prop_assert!(time <= planned(world, 1, None, &slowdowns[1..]).1);
        }

        #[test]
        fn equal_devices_keep_whole_ranks_if_these_divide_evenly(n_devices in 1u32..20, n_each in 1u32..5, rank in 2u32..70) {
            let equal = vec![1.0; n_devices as usize];
            let world = n_devices * n_each;
            prop_assert_eq!(planned(world, rank, Some(2 * rank), &equal), planned(world, rank, None, &equal));
        }
    }
}
