//! What a run writes down about itself: the coordinator's decisions, who did which steps, and where the coordinator listens.

pub mod branch;
pub mod journal;
pub mod ledger;
pub mod ownership;

use serde::{Deserialize, Serialize};

// The file in a run's output folder that names the run's coordinator, for machines that share the folder.

pub const COORDINATOR_FILE: &str = "coordinator.json";

/// Content of the file. Without the file, no coordinator has run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CoordinatorFile {
    /// Addresses of the coordinator as `host:port`, to be tried in this order.
    Listening(Vec<String>),
    /// All steps of the run are done, so no coordinator will start.
    Finished,
    /// The run waits for a new coordinator, which continues it.
    Stopped,
}
