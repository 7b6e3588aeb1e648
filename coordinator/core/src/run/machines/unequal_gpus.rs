//! Machines with unequal numbers of GPUs, as after a quarantine. Some versions of NCCL, and some rail-optimised networks,
//! are reported to hang on such a group (issues 2385 and 836 of NVIDIA/nccl).
//!
//! If such a group fails before its first step, the next one has equal numbers. If that fails too, the numbers were not the
//! cause, and all GPUs take part again. They also get another chance whenever a GPU comes or goes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use m2t_common::{DeviceId, MachineName};

use crate::{Core, Notice};

#[derive(Debug, Default)]
pub(crate) struct UnequalGpus {
    /// Whether the next generation must have equal numbers.
    has_failed: bool,
    /// The devices that were available to the last such generation.
    offered: BTreeSet<DeviceId>,
    /// So many of them take part, however slow some are.
    pub(crate) n_chosen: usize,
}

impl UnequalGpus {
    /// Whether a device that is on standby was left out on purpose.
    pub(crate) fn has_left_out(&self, device: &DeviceId) -> bool {
        self.offered.contains(device)
    }
}

impl Core {
    /// Notes that the newest generation hung or broke before its first step.
    pub(crate) fn suspect_unequal_gpus(&mut self) {
        let machines = by_machine(self.journal.placement.devices.iter().map(|placed| &placed.device));
        let has_gpus = |name: &&MachineName| self.members.has_gpus(name);
        let sizes = BTreeSet::from_iter(machines.values().map(Vec::len));

        self.regroup.unequal_gpus = UnequalGpus {
            has_failed: sizes.len() > 1 && machines.keys().all(has_gpus),
            ..UnequalGpus::default()
        };
    }

    /// Returns those of the available `devices` that the next generation may use. The first one is always among them.
    pub(crate) fn usable_together(&mut self, devices: &[DeviceId]) -> Vec<DeviceId> {
        let known = std::mem::take(&mut self.regroup.unequal_gpus);
        let offered = BTreeSet::from_iter(devices.iter().cloned());
        // The only machine that can write checkpoints may be one that was left out.
        if (!known.has_failed && known.offered != offered) || self.journal.writers.is_to_be_replaced {
            return devices.to_vec();
        }

        let equal = largest_equal_group(devices, self.settings.n_wanted());
        if equal.len() < self.settings.min_devices as usize {
            return devices.to_vec();
        }

        self.regroup.unequal_gpus.offered = offered;
        self.regroup.unequal_gpus.n_chosen = equal.len();
        self.notify(Notice::UnequalGpus);
        equal
    }
}

/// Returns at most `world` devices, the first among them, with the same number on each machine.
fn largest_equal_group(devices: &[DeviceId], world: usize) -> Vec<DeviceId> {
    let mut machines = Vec::from_iter(by_machine(devices).into_values());
    machines.sort_by_key(|own| own.first().copied() != devices.first());

    // Without links between the rails, only GPUs with the same index reach each other.
    let n_with = |index| devices.iter().filter(|device| device.index == index).count();
    let of_first = devices.first().map(|device| device.index);
    for own in &mut machines {
        own.sort_by_cached_key(|device| {
            (
                Some(device.index) != of_first,
                Reverse(n_with(device.index)),
                device.index,
            )
        });
    }

    let mut largest = Vec::new();
    for n_each in 1..=machines.first().map_or(0, Vec::len) {
        let parts = machines.iter().filter_map(|own| own.get(..n_each));
        let group = Vec::from_iter(parts.take(world / n_each).flatten().copied().cloned());
        if group.len() >= largest.len() {
            largest = group;
        }
    }
    largest
}

fn by_machine<'a>(
    devices: impl IntoIterator<Item = &'a DeviceId>,
) -> BTreeMap<&'a MachineName, Vec<&'a DeviceId>> {
    let mut machines: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for device in devices {
        machines.entry(&device.machine).or_default().push(device);
    }
    machines
}

#[cfg(test)]
mod tests {
    use m2t_common::DeviceIndex;

    use super::*;

    #[test]
    fn machines_keep_the_gpus_with_the_same_indices() {
        let devices = [("a", 0), ("a", 1), ("a", 2), ("b", 0), ("b", 2)].map(|(machine, index)| DeviceId {
            machine: machine.parse().unwrap(),
            index: DeviceIndex(index),
        });
        let group = largest_equal_group(&devices, 6);
        assert_eq!(
            Vec::from_iter(group.iter().map(ToString::to_string)),
            ["a:0", "a:2", "b:0", "b:2"]
        );
    }

    #[test]
    fn the_largest_equal_group_drops_a_machine_or_a_gpu_of_each() {
        for (sizes, world, expected) in [
            (vec![8, 7], 16, vec![7, 7]),
            (vec![8, 8, 2], 24, vec![8, 8]),
            (vec![2, 8, 8], 24, vec![2, 2, 2]),
            (vec![8, 8, 7], 16, vec![8, 8]),
        ] {
            let mut devices = Vec::new();
            for (machine, size) in ["c", "b", "a"].into_iter().zip(sizes) {
                devices.extend((0..size).map(|index| DeviceId {
                    machine: machine.parse().unwrap(),
                    index: DeviceIndex(index),
                }));
            }

            let group = largest_equal_group(&devices, world);
            assert_eq!(
                Vec::from_iter(by_machine(&group).values().map(Vec::len)),
                expected
            );
            assert_eq!(group[0], devices[0]);
        }
    }
}
