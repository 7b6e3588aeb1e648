//! Settings of the coordinator for one run. All its timeouts derive from the recipe's heartbeat timeout.

use std::path::PathBuf;
use std::time::Duration;

use m2t_common::recipe::timeouts::RunTimeouts;
use m2t_common::records::ledger::Deadline;
use m2t_common::{Recipe, Timestamp};

#[derive(Clone, Debug, PartialEq)]
pub struct CoreSettings {
    pub recipe: Recipe,
    /// Fewest devices with which the run begins, `min_devices` to `world`.
    pub start_devices: u32,
    /// Machines that are expected. Once they have joined, their devices are enough to begin.
    pub n_machines: Option<u32>,
    /// Fewest devices with which a run that has begun goes on, 1 to `world`.
    pub min_devices: u32,
    /// How long a regroup waits for replacements before it continues with fewer devices.
    pub replace_wait: Duration,
    /// Of `--time` or `--until`.
    pub deadline: Option<Deadline>,
    /// When a scheduler may stop this coordinator.
    pub job_stop: Option<Timestamp>,
    /// The data folder, at the same path on every machine.
    pub data: PathBuf,
    pub output: PathBuf,
    /// Content of the probe file in the output folder. A machine that reads it there sees the same folder.
    pub probe: String,
    /// Version of this program. Daemons of any other version are refused.
    pub version: String,
}

impl CoreSettings {
    pub fn timeouts(&self) -> RunTimeouts {
        RunTimeouts::of(self.recipe.run.heartbeat_timeout)
    }

    /// Returns the silence after which a machine is lost. A machine whose stream ended has as
    /// long to reconnect.
    pub fn heartbeat_timeout(&self) -> Duration {
        self.timeouts().machine_loss()
    }

    /// Returns how long to wait for further devices once there are enough to begin, counted from the last
    /// change in their number. A machine that lost its stream reconnects within this time or not at all.
    pub fn grace(&self) -> Duration {
        self.timeouts().machine_loss()
    }

    /// Returns how long a restarted coordinator waits for the machines of its generation.
    pub fn recovery(&self) -> Duration {
        self.timeouts().recovery()
    }

    /// Returns how long trainers may take to start, or to finish a step and write its
    /// checkpoint during a drain.
    pub fn patience(&self) -> Duration {
        self.timeouts().startup_or_drain()
    }

    /// Returns the fewest devices that decide on the run's input: with fewer, the others may have better data.
    pub(crate) fn n_to_judge(&self) -> usize {
        self.start_devices.clamp(1, self.recipe.training.world) as usize
    }

    /// Returns the number of devices with which a generation forms at once: one for each rank.
    pub(crate) fn n_wanted(&self) -> usize {
        self.recipe.training.world as usize
    }
}
