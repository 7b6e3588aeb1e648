//! Runs real processes for tests, on ports chosen by the system.
//!
//! The harness waits for conditions, never for a fixed time. A condition that is not met in time fails the
//! test with the logs of all processes.

mod bad_disk;
mod binaries;
mod browser;
mod cluster;
pub mod fake;
mod fake_gpus;
mod netns;
mod process;
mod python;
mod screen;
mod shared;
mod terminal;

use std::time::Duration;

pub use bad_disk::{BadDisk, DiskFault};
pub use binaries::Binaries;
pub use browser::{Browser, chromium};
pub use cluster::{Cluster, ClusterSettings, pretend_data};
pub use fake_gpus::{FakeGpus, StepCounts};
pub use netns::{Machine, Network};
pub use process::{Process, wait_until_gone};
pub use python::python;
pub use shared::{photographs, shared};
pub use terminal::Terminal;

/// Timeout of every wait. Even a loaded machine needs much less.
pub const PATIENCE: Duration = Duration::from_secs(60);
