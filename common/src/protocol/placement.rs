//! Placement: which device hosts which ranks.
//!
//! Devices receive contiguous blocks of ranks, as equal as possible, larger blocks first. With as many
//! devices as ranks, each device hosts one rank. With fewer devices, some host several. Placement is sticky:
//! a device keeps its block, or gets it back, if some block still starts at the same rank. Every placement
//! gives the same result. Stickiness only preserves caches and keeps the status easy to read.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::ids::{DeviceId, MachineName, Rank};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DevicePlacement {
    pub device: DeviceId,
    /// At least one; ascending, without gaps.
    pub ranks: Vec<Rank>,
}

/// All devices of a generation, in order of their lowest rank. The position in this order is a device's index
/// in the collective group. The first device hosts rank 0, creates the rendezvous and writes checkpoints.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Placement {
    pub devices: Vec<DevicePlacement>,
}

/// For each device, the lowest rank of the block that it should get back.
pub type PreferredRanks = BTreeMap<DeviceId, Rank>;

impl Placement {
    /// Places `world` ranks, first on devices with a preferred rank. Surplus devices host none.
    pub fn place(world: u32, devices: &[DeviceId], homes: &PreferredRanks) -> Option<Self> {
        let mut waiting: Vec<&DeviceId> = devices.iter().collect();
        waiting.sort_by_key(|device| (homes.get(device).is_none(), homes.get(device), *device));
        waiting.dedup();
        waiting.truncate(world as usize);
        let n_blocks = u32::try_from(waiting.len()).unwrap_or(world);

        let blocks = (0..n_blocks).map(|i| block(world, n_blocks, i));
        let mut owners = Vec::new();
        for ranks in blocks.clone() {
            let is_owner = |device: &&DeviceId| homes.get(device) == Some(&Rank(ranks.start));
            let position = waiting.iter().position(is_owner);
            owners.push(position.map(|i| waiting.remove(i)));
        }

        let mut rest = waiting.into_iter();
        let mut devices = Vec::new();
        for (owner, ranks) in owners.into_iter().zip(blocks) {
            let device = owner.or_else(|| rest.next())?.clone();
            let ranks = ranks.map(Rank).collect();
            devices.push(DevicePlacement { device, ranks });
        }
        (n_blocks > 0).then_some(Self { devices })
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

    /// Gives `device` the first block. The device that had it takes the block of `device`, or leaves the placement. If it
    /// is the one that must `stay`, it takes the last block instead; if there is no other, nothing changes.
    pub fn put_first(&mut self, device: &DeviceId, stay: Option<&DeviceId>) {
        let Some(before) = self.first().cloned() else {
            return;
        };

        let vacated = match self.index_of(device) {
            Some(index) => index,
            None if stay == Some(&before) => self.devices.len() - 1,
            None => {
                self.devices[0].device = device.clone();
                return;
            }
        };

        self.devices[0].device = device.clone();
        self.devices[vacated].device = before;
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

/// Returns block `i` of `n` contiguous blocks of `0..world`, larger blocks first.
fn block(world: u32, n: u32, i: u32) -> Range<u32> {
    let size = world / n;
    let n_larger = world % n;
    let start = i * size + i.min(n_larger);
    start..start + size + u32::from(i < n_larger)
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
            placement.put_first(&device(first), Some(&device(stay)));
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
