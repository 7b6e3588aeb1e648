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
mod faulty_processor;
mod fleet;
mod hostile_images;
pub mod measurement;
mod netns;
pub mod phases;
mod photographs;
mod process;
mod published_cards;
mod python;
mod replay;
mod s3;
mod shared;
mod sharing;
mod skip;
mod steps;
mod terminal;

use std::process::Command;
use std::time::{Duration, Instant};

pub use bad_disk::{BadDisk, DiskFault};
pub use binaries::{Binaries, cargo};
pub use browser::{Browser, chromium};
pub use cluster::{Cluster, ClusterSettings, pretend_data};
pub use fake_gpus::{Collective, Cut, FakeGpus, GpuCounts};
pub use faulty_processor::FaultyProcessor;
pub use fleet::{Fleet, FleetSettings};
pub use hostile_images::hostile_images;
pub use netns::{Machine, Network, Wire};
pub use photographs::{copy_photographs, photographs, real_photographs};
pub use process::{Process, parent_of, signal, wait_until_gone};
pub use published_cards::{
    PublishedCard, Takeover, assert_verified, count_automatic, lose_a_quarter, synthesise,
};
pub use python::python;
pub use replay::Replayed;
pub use s3::{S3, StoreFault, StoreProxy};
pub use shared::made_once;
pub use sharing::Sharing;
pub use skip::{skip, tool};
pub use steps::{Seen, Steps};
pub use terminal::Terminal;

/// Timeout of every wait. It only ends hangs: on a loaded machine a silent run can take minutes. It must stay well below
/// the limits in `.config/nextest.toml`, so that a test that hangs prints its logs.
pub const PATIENCE: Duration = Duration::from_secs(300);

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

/// Removes inherited variables such as `OPENBLAS_CORETYPE` from a command, because a daemon warns about them.
pub fn remove_arithmetic_variables(command: &mut Command) {
    for name in m2t_worker::daemon::arithmetic_variables() {
        let is_given = command.get_envs().any(|(given, _)| *given == *name);
        if !is_given {
            command.env_remove(name);
        }
    }
}
