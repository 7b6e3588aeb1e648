//! Checks that other programs accept the files under `deploy/`, and that the options and files they name
//! exist. A test whose tools are missing is skipped.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod alerts;
mod ci_cache;
mod config;
mod failure_policies;
mod gpu_check;
mod manifests;
mod options;
mod prometheus;
mod release;
mod scripts;
mod set_up;
mod tools;
mod trials;
mod units;

use std::path::{Path, PathBuf};

fn deploy(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy").join(path)
}

fn read(path: &str) -> String {
    let path = deploy(path);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}
