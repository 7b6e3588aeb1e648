//! The size of cluster that a new run expects, and the half of it with which the run begins if the rest does not come.
//!
//! The survey of an automatic recipe and the core apply this one rule, and the coordinator prints it at its start.

use std::time::Duration;

use m2t_common::recipe::timeouts::RunTimeouts;
use m2t_common::{counted, span};

/// Each number is `None` if no option or recipe gives it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExpectedCluster {
    pub n_devices: Option<u32>,
    pub n_machines: Option<u32>,
}

impl ExpectedCluster {
    /// Whether half of the devices or half of the machines are present. Without expectations, any device is enough.
    pub(crate) fn is_half_present(self, n_devices: usize, n_machines: usize) -> bool {
        let is_half = |n: usize, expected: Option<u32>| expected.is_some_and(|all| 2 * n >= all as usize);
        let has_half = is_half(n_devices, self.n_devices) || is_half(n_machines, self.n_machines);
        n_devices > 0 && (has_half || self == Self::default())
    }

    /// Returns the rule as a line for people; `None` if half is no less than all.
    pub fn describe_half(self, heartbeat_timeout: Duration) -> Option<String> {
        let numbers = [(self.n_devices, "device"), (self.n_machines, "machine")];
        let numbers = Vec::from_iter(numbers.into_iter().filter_map(|(n, noun)| Some((n?, noun))));
        if numbers.is_empty() || numbers.iter().any(|(n, _)| *n < 2) {
            return None;
        }

        let halves = Vec::from_iter(
            numbers
                .iter()
                .map(|(n, noun)| counted(n.div_ceil(2).into(), noun)),
        );
        Some(format!(
            "if no further machine joins for {}, the run begins with {}",
            span(RunTimeouts::of(heartbeat_timeout).startup_or_drain()),
            halves.join(" or ")
        ))
    }
}
