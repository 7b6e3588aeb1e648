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
