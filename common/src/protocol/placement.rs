//! Placement: which device computes which images of each batch.
//!
//! Each device has a contiguous part of the batch, in *slices*, each of which is one BatchNorm group. Usually the slices are the
//! recipe's ranks, and every such placement gives the same result. An *elastic* placement cuts the batch elsewhere.
//! [`Planner`] makes both.

mod planner;

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::ids::{DeviceId, MachineName, Rank};
pub use planner::{CLEAR_GAIN, Planner, Slowdowns};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DevicePlacement {
    pub device: DeviceId,
    /// The ranks whose first image this device computes; ascending, without gaps. Only a device with `slices` may have none.
    pub ranks: Vec<Rank>,
    /// In an elastic generation, the images in each of its slices; empty if all devices compute whole ranks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub slices: Vec<u32>,
}

/// All devices of a generation, in the order of their images. The position in this order is a device's index
/// in the collective group. The first device hosts rank 0, creates the rendezvous and writes checkpoints.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Placement {
    pub devices: Vec<DevicePlacement>,
}

/// For each device, the lowest rank of the block that it should get back.
pub type PreferredRanks = BTreeMap<DeviceId, Rank>;

impl DevicePlacement {
    pub fn n_images(&self, batch_per_rank: u32) -> u64 {
        self.sizes(batch_per_rank).map(u64::from).sum()
    }

    fn sizes(&self, batch_per_rank: u32) -> impl Iterator<Item = u32> {
        let n_whole = if self.slices.is_empty() {
            self.ranks.len()
        } else {
            0
        };
        std::iter::repeat_n(batch_per_rank, n_whole).chain(self.slices.iter().copied())
    }
}

impl Placement {
    /// Returns the machine that has all devices, if there is one.
    pub fn only_machine(&self) -> Option<&MachineName> {
        let first = &self.first()?.machine;
        // From the end, because the devices of a machine are neighbours.
        let is_only = self
            .devices
            .iter()
            .rev()
            .all(|placed| placed.device.machine == *first);
        is_only.then_some(first)
    }

    /// Places `world` whole ranks on equally fast devices.
    pub fn place(world: u32, devices: &[DeviceId], homes: &PreferredRanks) -> Option<Self> {
        let planner = Planner {
            world,
            batch_per_rank: 1,
            largest_slice: None,
            min_devices: 1,
            needs_second_machine: false,
            source: None,
            slowdowns: &Slowdowns::default(),
            homes,
        };
        planner.plan(devices)
    }

    /// Whether the batch is cut otherwise than into the recipe's ranks.
    pub fn is_elastic(&self) -> bool {
        self.devices.iter().any(|placed| !placed.slices.is_empty())
    }

    /// Returns each device's slices as positions in the global batch. Each slice is one BatchNorm group.
    pub fn slices(&self, batch_per_rank: u32) -> Vec<Vec<Range<u64>>> {
        let per_rank = u64::from(batch_per_rank);
        let mut next = 0;
        let mut all = Vec::new();
        for placed in &self.devices {
            let mut own = Vec::new();
            for &size in &placed.slices {
                own.push(next..next + u64::from(size));
                next += u64::from(size);
            }

            if own.is_empty() {
                let starts = placed.ranks.iter().map(|rank| u64::from(rank.0) * per_rank);
                own.extend(starts.map(|start| start..start + per_rank));
            }
            all.push(own);
        }
        all
    }

    /// Gives the devices, in order, slices of these sizes.
    pub fn of_slices(shares: impl IntoIterator<Item = (DeviceId, Vec<u32>)>, batch_per_rank: u32) -> Self {
        let mut devices = Vec::new();
        let mut start = 0u32;
        for (device, slices) in shares {
            let end = start + slices.iter().sum::<u32>();
            let ranks = (start.div_ceil(batch_per_rank)..end.div_ceil(batch_per_rank))
                .map(Rank)
                .collect();
            devices.push(DevicePlacement {
                device,
                ranks,
                slices,
            });
            start = end;
        }

        let mut sizes = devices.iter().flat_map(|placed| &placed.slices);
        if sizes.all(|size| *size == batch_per_rank) {
            devices.iter_mut().for_each(|placed| placed.slices.clear());
        }
        Self { devices }
    }

    /// Returns the same shares, as one slice for each device.
    #[must_use]
    pub fn joined(&self, batch_per_rank: u32) -> Self {
        let share =
            |placed: &DevicePlacement| (placed.device.clone(), vec![placed.sizes(batch_per_rank).sum()]);
        Self::of_slices(self.devices.iter().map(share), batch_per_rank)
    }

    pub fn index_of(&self, device: &DeviceId) -> Option<usize> {
        self.devices.iter().position(|placed| placed.device == *device)
    }

    pub fn of_machine<'a>(&'a self, machine: &'a MachineName) -> impl Iterator<Item = &'a DevicePlacement> {
        self.devices
            .iter()
            .filter(move |placed| placed.device.machine == *machine)
    }

    pub fn first(&self) -> Option<&DeviceId> {
        self.devices.first().map(|placed| &placed.device)
    }

    /// Puts `device` first. If it is placed, it changes places with the first device, and each keeps its share. Otherwise it
    /// replaces that device, or the last one if the first must `stay`; if there is no other, nothing changes.
    pub fn put_first(&mut self, device: &DeviceId, stay: Option<&DeviceId>, batch_per_rank: u32) {
        let index = match self.index_of(device) {
            Some(index) => index,
            None if self.first().is_some_and(|first| Some(first) != stay) => 0,
            None if self.devices.len() > 1 => self.devices.len() - 1,
            None => return,
        };
        self.devices[index].device = device.clone();
        self.devices.swap(0, index);

        let shares = self
            .devices
            .iter()
            .map(|placed| (placed.device.clone(), placed.sizes(batch_per_rank).collect()));
        *self = Self::of_slices(shares, batch_per_rank);
    }

    /// Updates `homes`. If every device hosts one rank, it prefers this rank from now on, and no other device
    /// does. Otherwise, only devices without a preference get one: their lowest rank.
    pub fn update_preferred_ranks(&self, homes: &mut PreferredRanks) {
        let is_full = self.devices.iter().all(|placed| placed.ranks.len() == 1);
        for placed in &self.devices {
            let Some(&lowest) = placed.ranks.first() else {
                continue;
            };
            if is_full {
                homes.retain(|_, home| *home != lowest);
                homes.insert(placed.device.clone(), lowest);
            } else {
                homes.entry(placed.device.clone()).or_insert(lowest);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::ids::DeviceIndex;

    fn device(text: &str) -> DeviceId {
        let (machine, index) = text.split_once(':').unwrap();
        DeviceId {
            machine: machine.parse().unwrap(),
            index: DeviceIndex(index.parse().unwrap()),
        }
    }

    fn placed(world: u32, devices: &[&str], homes: &mut PreferredRanks) -> String {
        let devices: Vec<DeviceId> = devices.iter().map(|d| device(d)).collect();
        let placement = Placement::place(world, &devices, homes).unwrap();
        placement.update_preferred_ranks(homes);
        let one = |p: &DevicePlacement| {
            let ranks: Vec<String> = p.ranks.iter().map(ToString::to_string).collect();
            format!("{}={}", p.device, ranks.join(","))
        };
        placement.devices.iter().map(one).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn blocks_are_contiguous_and_even() {
        let mut homes = PreferredRanks::new();
        assert_eq!(
            placed(4, &["a:0", "a:1", "b:0", "b:1"], &mut homes),
            "a:0=0 a:1=1 b:0=2 b:1=3"
        );
        assert_eq!(
            placed(4, &["a:0", "a:1", "b:0"], &mut PreferredRanks::new()),
            "a:0=0,1 a:1=2 b:0=3"
        );
        assert_eq!(placed(4, &["a:0"], &mut PreferredRanks::new()), "a:0=0,1,2,3");
        assert_eq!(Placement::place(4, &[], &homes), None);
    }

    #[test]
    fn a_replaced_device_moves_nobody_else() {
        let mut homes = PreferredRanks::new();
        placed(4, &["a:0", "a:1", "b:0", "b:1"], &mut homes);
        assert_eq!(
            placed(4, &["a:0", "c:0", "b:0", "b:1"], &mut homes),
            "a:0=0 c:0=1 b:0=2 b:1=3"
        );
    }

    #[test]
    fn a_device_that_comes_back_gets_its_ranks_back_before_spares() {
        let mut homes = PreferredRanks::new();
        placed(4, &["a:0", "a:1", "b:0", "b:1"], &mut homes);
        placed(4, &["a:0", "b:0", "b:1"], &mut homes);
        let back = placed(4, &["0new:0", "a:0", "a:1", "b:0", "b:1"], &mut homes);
        assert!(back.contains("a:0=0") && !back.contains("0new"), "{back}");
    }

    #[test]
    fn who_stands_in_for_others_gives_their_ranks_back() {
        let mut homes = PreferredRanks::new();
        let whole = placed(4, &["a:0", "a:1", "b:0", "b:1"], &mut homes);
        placed(4, &["a:0", "a:1", "b:0"], &mut homes);
        placed(4, &["a:1", "b:0"], &mut homes);
        placed(4, &["b:0"], &mut homes);
        assert_eq!(placed(4, &["b:1", "a:0", "b:0", "a:1"], &mut homes), whole);
    }

    #[test]
    fn the_first_block_changes_hands_without_losing_the_device_that_must_stay() {
        let after = |world, first: &str, stay: &str| {
            let devices = ["a:0", "a:1", "b:0"].map(device);
            let mut placement = Placement::place(world, &devices, &PreferredRanks::new()).unwrap();
            placement.put_first(&device(first), Some(&device(stay)), 2);
            Vec::from_iter(placement.devices.iter().map(|placed| placed.device.to_string())).join(" ")
        };
        assert_eq!(after(3, "b:0", "a:0"), "b:0 a:1 a:0");
        assert_eq!(after(2, "b:0", "a:1"), "b:0 a:1");
        assert_eq!(after(2, "b:0", "a:0"), "b:0 a:0");
        assert_eq!(after(1, "b:0", "a:0"), "a:0");
    }

    proptest! {
        #[test]
        fn every_rank_is_hosted_once(world in 1u32..40, n in 1u32..50, old in proptest::collection::vec(0u32..40, 0..20)) {
            let devices: Vec<DeviceId> = (0..n).map(|i| device(&format!("m{}:{}", i / 8, i % 8))).collect();
            let homes: PreferredRanks = devices.iter().cloned().zip(old.into_iter().map(Rank)).collect();
            let placement = Placement::place(world, &devices, &homes).unwrap();
            prop_assert_eq!(placement.devices.len() as u32, world.min(n));
            let ranks: Vec<Rank> = placement.devices.iter().flat_map(|p| p.ranks.clone()).collect();
            prop_assert_eq!(ranks, (0..world).map(Rank).collect::<Vec<_>>());
        }
    }
}
