//! Command lines as users type them, published ones and wrong ones, with real programs.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod archives;
mod automatic;
mod automatic_cluster;
mod branches;
mod buckets;
mod continuation;
mod disk;
mod distill;
mod doctor;
mod documentation;
mod events;
mod families;
mod first_hour;
mod fixture;
mod imagenet;
mod images;
mod inputs;
mod labels;
mod launch;
mod libtorch;
mod linear;
mod metrics;
mod more_views;
mod numbers;
mod online_probe;
mod outputs;
mod peers;
mod python;
mod reference;
mod refusals;
mod report;
mod requests;
mod results;
mod resuming;
mod snapshots;
mod terminal;
mod verdicts;
mod waits;
mod warm_start;
mod wrong;
