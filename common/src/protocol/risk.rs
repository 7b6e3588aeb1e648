//! The work that a run would repeat if it lost its state in memory, and the checkpoints by time that bound it.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::MachineName;

/// Time between the checkpoints of a group that placement by speed has left on one machine.
pub const ALONE_INTERVAL: Duration = Duration::from_secs(60);
/// Between two of those, a group trains at least this many times as long as one holds it up.
const WORK_PER_STALL: u32 = 50;

/// The steps that only exist in memory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkAtRisk {
    /// Steps since the newest checkpoint.
    pub steps: u64,
    /// The estimated time to repeat them.
    #[serde(with = "crate::seconds")]
    pub duration: Duration,
    /// Whether they survive the loss of any one machine.
    pub is_replicated: bool,
    /// Present if one machine trains alone, so that no other has the state or verifies steps.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub only_machine: Option<MachineName>,
}

/// Returns the time between the checkpoints of a group that is left on one machine, if each holds it up for `stall`.
pub fn alone_interval(stall: Duration) -> Duration {
    ALONE_INTERVAL.max(stall.saturating_mul(WORK_PER_STALL))
}
