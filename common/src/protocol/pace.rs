//! Where the time of a device's steps goes.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The loader or the network limits a device that waits for it for more than this share of a step.
const LIMITING_SHARE: f64 = 0.1;
/// A host that is ahead of its GPU waits for it for more than this share of the time of computing, or for longer than
/// `LONG_GPU_WAIT`. CUDA queues only so many launches, so the wait does not grow with a long step.
const GPU_WAIT_SHARE: f64 = 0.05;
const LONG_GPU_WAIT: Duration = Duration::from_millis(5);

/// Mean times of a device in its last 30 steps. The first three add up to the duration of a step.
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
    /// The part of `compute` in which the host has launched all kernels, and waits for the GPU; absent on CPUs.
    #[serde(
        default,
        skip_serializing_if = "Option::is_none",
        with = "crate::seconds::optional"
    )]
    pub gpu_wait: Option<Duration>,
}

/// What keeps a run on GPUs from being faster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpeedLimit {
    Gpu,
    /// The thread that launches the kernels.
    Host,
    Loader,
    Network,
}

impl StepTimes {
    /// Returns what limits a group, if these are the times of the device for which the others wait. `None` on CPUs.
    pub fn limit(&self) -> Option<SpeedLimit> {
        let gpu_wait = self.gpu_wait?;
        let [compute, data, peers] = [self.compute, self.data, self.peers].map(|part| part.as_secs_f64());

        Some(if data.max(peers) > LIMITING_SHARE * (compute + data + peers) {
            if data > peers {
                SpeedLimit::Loader
            } else {
                SpeedLimit::Network
            }
        } else if gpu_wait.as_secs_f64() > GPU_WAIT_SHARE * compute || gpu_wait > LONG_GPU_WAIT {
            SpeedLimit::Gpu
        } else {
            SpeedLimit::Host
        })
    }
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
