//! Where the time of a device's steps goes.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Mean times of a device in its last 30 steps. Together they are the duration of a step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[display("compute {} ms, data {} ms, peers {} ms", compute.as_millis(), data.as_millis(), peers.as_millis())]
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

/// The sums of the last 30 steps on the network between the machines. Times are medians.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Traffic {
    /// What each machine sends in a step, without headers.
    pub bytes_per_step: u64,
    /// The rate at which it sends them, from the start of the backward pass to the last sum.
    pub bytes_per_second: u64,
    /// The share of a step in which all devices wait for the network, 0 to 1.
    pub wait_share: f64,
    /// A value of `--set` with which a new run would send less per image; absent unless the network limits the run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub setting: Option<String>,
    /// The estimated factor by which the fastest machine alone would be faster; absent unless that is a clear gain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub one_machine_gain: Option<f64>,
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
    /// Lost while no step was made, because the images could not be read.
    #[serde(default)]
    pub data_stalls: u64,
    /// Lost while no step was made for another reason, such as a slow checkpoint or a frozen machine.
    #[serde(default)]
    pub other_stalls: u64,
}

impl Goodput {
    /// Returns the images that were lost, by cause.
    pub fn losses(&self) -> [(&'static str, u64); 6] {
        [
            ("missing", self.missing),
            ("imbalance", self.imbalance),
            ("recovery", self.recovery),
            ("repeated", self.repeated),
            ("data_stalls", self.data_stalls),
            ("other_stalls", self.other_stalls),
        ]
    }

    /// Returns `n_images` as a share of what the full cluster would have done, 0 to 1.
    pub fn share(&self, n_images: u64) -> f64 {
        let lost: f64 = self.losses().iter().map(|(_, n)| *n as f64).sum();
        n_images as f64 / (self.trained as f64 + lost).max(1.0)
    }
}
