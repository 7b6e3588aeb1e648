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
mod fleet;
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
pub use fleet::{Fleet, FleetSettings};
pub use hostile_images::hostile_images;
pub use netns::{Machine, Network};
pub use photographs::{N_PHOTOGRAPHS, photographs, real_photographs};
pub use process::{Process, parent_of, signal, wait_until_gone};
pub use python::python;
pub use s3::{S3, StoreFault, StoreProxy};
pub use sharing::Sharing;
pub use skip::{skip, tool};
pub use steps::{Seen, Steps};
pub use terminal::Terminal;

/// Timeout of every wait. It only ends hangs: on a loaded machine a silent run can take minutes. It must stay well below
/// the limits in `.config/nextest.toml`, so that a test that hangs prints its logs.
pub const PATIENCE: Duration = Duration::from_secs(300);

const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Whether to run every variant of a case, as `cargo xtask test --full` and `--gpu` do. The gate runs one of each kind.
pub fn runs_every_variant() -> bool {
    ["M2T_TEST_FULL", "M2T_TEST_GPU"]
        .iter()
        .any(|name| std::env::var_os(name).is_some())
}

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
