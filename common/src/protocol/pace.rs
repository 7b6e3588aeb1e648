//! Where the time of a device's steps goes.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Mean times of a device in its last 30 steps. Together they are the duration of a step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepTimes {
    /// Computing its ranks, and all else that it does alone.
    #[serde(with = "crate::seconds")]
    pub compute: Duration,
    /// Waiting for its data.
    #[serde(with = "crate::seconds")]
    pub data: Duration,
    /// Waiting for the sums over all devices: for slower devices, and for the network.
    #[serde(with = "crate::seconds")]
    pub peers: Duration,
}

impl fmt::Display for StepTimes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [compute, data, peers] = [self.compute, self.data, self.peers].map(|time| time.as_millis());
        write!(f, "compute {compute} ms, data {data} ms, peers {peers} ms")
    }
}

/// Images that all attached and lost devices could have trained on since the run's first step, and what became of them. Pauses,
/// and time without a coordinator, are left out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Goodput {
    /// Images of the steps that count.
    pub trained: u64,
    /// Lost because devices were missing or on standby.
    pub missing: u64,
    /// Lost because devices waited for one with more work, or a slower one.
    pub imbalance: u64,
    /// Lost between two generations.
    pub recovery: u64,
    /// Images of steps that were undone or had to be repeated.
    pub repeated: u64,
}

impl Goodput {
    /// Returns the images that were lost, by cause.
    pub fn losses(&self) -> [(&'static str, u64); 4] {
        [
            ("missing", self.missing),
            ("imbalance", self.imbalance),
            ("recovery", self.recovery),
            ("repeated", self.repeated),
        ]
    }

    /// Returns `n_images` as a share of what the full cluster would have done, 0 to 1.
    pub fn share(&self, n_images: u64) -> f64 {
        let lost: f64 = self.losses().iter().map(|(_, n)| *n as f64).sum();
        n_images as f64 / (self.trained as f64 + lost).max(1.0)
    }
}
