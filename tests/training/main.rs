//! Real trainers under real daemons, on CPUs and on stand-in GPUs.
//!
//! Each kind of fault gets one run here. What must hold for each kind of step is in the table of promises,
//! `worker/training/src/process/tests.rs`, which needs no process.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod alone;
mod checkpoints;
mod cut_links;
mod fixture;
mod gpu;
mod gpu_checks;
mod gpu_clusters;
mod gpu_faults;
mod gpu_memory;
mod gpu_survey;
mod kernels;
mod libraries;
mod regroup;
mod transformers;
mod verification;
