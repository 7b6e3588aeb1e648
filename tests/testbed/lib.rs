//! Starts, kills, suspends, cuts off and heals the real programs, for tests, chaos runs and benchmarks.
//!
//! [`Cluster`] is the place to begin. The testbed waits for conditions, never for a fixed time. A condition that is
//! not met in time panics with the logs of all processes.

mod bad_disk;
mod binaries;
mod browser;
mod cluster;
pub mod fake;
mod fake_gpus;
mod hostile_images;
pub mod measurement;
mod netns;
pub mod phases;
mod photographs;
mod process;
mod python;
mod s3;
mod sharing;
mod skip;
mod steps;
mod terminal;

use std::time::{Duration, Instant};

pub use bad_disk::{BadDisk, DiskFault};
pub use binaries::{Binaries, cargo};
pub use browser::{Browser, chromium};
pub use cluster::{Cluster, ClusterSettings, pretend_data};
pub use fake_gpus::{Collective, Cut, FakeGpus, StepCounts};
pub use hostile_images::hostile_images;
pub use netns::{Machine, Network};
pub use photographs::{N_PHOTOGRAPHS, photographs, real_photographs};
pub use process::{Process, signal, wait_until_gone};
pub use python::python;
pub use s3::{S3, StoreFault, StoreProxy};
pub use sharing::Sharing;
pub use skip::{skip, tool};
pub use steps::{Seen, Steps};
pub use terminal::Terminal;

/// Timeout of every wait. Even a loaded machine needs much less.
pub const PATIENCE: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Calls `found` until it returns a value. Panics after [`PATIENCE`].
pub fn wait_for<T>(what: &str, mut found: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + PATIENCE;
    loop {
        if let Some(found) = found() {
            return found;
        }
        assert!(Instant::now() < deadline, "never saw {what}");
        std::thread::sleep(POLL_INTERVAL);
    }
}
