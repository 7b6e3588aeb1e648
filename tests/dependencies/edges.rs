//! Dependencies of each crate, as `cargo metadata` reports them.

use std::collections::{BTreeMap, BTreeSet};

use cargo_metadata::{DependencyKind, MetadataCommand, Package};

use crate::root;

/// Workspace crates that each crate and its tests may depend on.
const WITHIN: &[(&str, &[&str])] = &[
    (
        "m2t",
        &[
            "m2t-build-facts",
            "m2t-common",
            "m2t-coordinator-client",
            "m2t-data",
            "m2t-decision",
            "m2t-machine",
            "m2t-program",
            "m2t-proto",
            "m2t-run-files",
            "m2t-set-up",
            "m2t-system",
            "m2t-trainer-client",
            "m2t-weights",
        ],
    ),
    ("m2t-common", &["m2t-network"]),
    ("m2t-bucket", &["m2t-common"]),
    ("m2t-build-facts", &[]),
    (
        "m2t-coordinator-client",
        &["m2t-common", "m2t-proto", "m2t-run-files", "m2t-system"],
    ),
    (
        "m2t-data",
        &[
            "m2t-bucket",
            "m2t-common",
            "m2t-labels",
            "m2t-pictures",
            "m2t-system",
        ],
    ),
    (
        "m2t-decision",
        &[
            "m2t-bucket",
            "m2t-common",
            "m2t-program",
            "m2t-run-files",
            "m2t-system",
            "m2t-trainer-client",
        ],
    ),
    (
        "m2t-machine",
        &["m2t-common", "m2t-data", "m2t-system", "m2t-trainer-client"],
    ),
    ("m2t-network", &[]),
    ("m2t-labels", &["m2t-common", "m2t-pictures"]),
    ("m2t-pictures", &["m2t-common", "m2t-system"]),
    ("m2t-program", &["m2t-common"]),
    ("m2t-run-files", &["m2t-bucket", "m2t-common", "m2t-system"]),
    ("m2t-set-up", &["m2t-system"]),
    ("m2t-system", &[]),
    ("m2t-trainer-client", &["m2t-common", "m2t-program", "m2t-system"]),
    (
        "m2t-weights",
        &[
            "m2t-bucket",
            "m2t-common",
            "m2t-data",
            "m2t-run-files",
            "m2t-system",
        ],
    ),
    (
        "m2t-coordinator",
        &[
            "m2t-bucket",
            "m2t-build-facts",
            "m2t-common",
            "m2t-coordinator-core",
            "m2t-decision",
            "m2t-program",
            "m2t-proto",
            "m2t-run-files",
            "m2t-system",
            "m2t-trainer-client",
        ],
    ),
    ("m2t-coordinator-core", &["m2t-common"]),
    ("xtask", &["m2t-set-up", "m2t-system"]),
    ("m2t-proto", &["m2t-common"]),
    // Simulated machines run the daemon's supervisor and stream.
    (
        "m2t-tests",
        &[
            "m2t-bucket",
            "m2t-common",
            "m2t-coordinator-client",
            "m2t-run-files",
            "m2t-set-up",
            "m2t-worker",
        ],
    ),
    (
        "m2t-features",
        &["m2t", "m2t-coordinator", "m2t-tests", "m2t-tools", "m2t-training"],
    ),
    (
        "m2t-worker",
        &[
            "m2t-build-facts",
            "m2t-common",
            "m2t-coordinator-client",
            "m2t-data",
            "m2t-machine",
            "m2t-program",
            "m2t-proto",
            "m2t-run-files",
            "m2t-system",
            "m2t-trainer-client",
        ],
    ),
    (
        "m2t-encoder",
        &[
            "m2t-common",
            "m2t-data",
            "m2t-program",
            "m2t-run-files",
            "m2t-system",
            "m2t-torch",
            "m2t-weights",
        ],
    ),
    (
        "m2t-tools",
        &[
            "m2t-common",
            "m2t-data",
            "m2t-encoder",
            "m2t-program",
            "m2t-run-files",
            "m2t-system",
            "m2t-torch",
            "m2t-weights",
        ],
    ),
    ("m2t-torch", &["m2t-common", "m2t-set-up"]),
    (
        "m2t-trainer",
        &[
            "m2t-build-facts",
            "m2t-common",
            "m2t-data",
            "m2t-encoder",
            "m2t-program",
            "m2t-system",
            "m2t-tools",
            "m2t-torch",
            "m2t-training",
            "m2t-weights",
        ],
    ),
    (
        "m2t-training",
        &[
            "m2t-common",
            "m2t-data",
            "m2t-encoder",
            "m2t-program",
            "m2t-run-files",
            "m2t-system",
            "m2t-torch",
            "m2t-weights",
        ],
    ),
];

/// Everything that a pure crate may depend on. Dev-dependencies are not restricted.
const PURE: &[(&str, &[&str])] = &[
    ("m2t-coordinator-core", &["m2t-common", "serde", "thiserror"]),
    (
        "m2t-network",
        &[
            "base64",
            "blake3",
            "derive_more",
            "half",
            "itertools",
            "safetensors",
            "serde",
            "serde_json",
            "thiserror",
            "toml",
        ],
    ),
    (
        "m2t-common",
        &[
            "blake3",
            "derive_more",
            "humantime",
            "itertools",
            "m2t-network",
            "rand_chacha",
            "rand_core",
            "serde",
            "serde_json",
            "strsim",
            "thiserror",
            "toml",
        ],
    ),
];

/// Dependencies that only the listed crates may use.
const RESERVED: &[(&str, &[&str])] = &[
    (
        "tch",
        &[
            "m2t-encoder",
            "m2t-tools",
            "m2t-torch",
            "m2t-trainer",
            "m2t-training",
        ],
    ),
    (
        "tokio",
        &[
            "m2t",
            "m2t-coordinator",
            "m2t-coordinator-client",
            "m2t-machine",
            "m2t-tests",
            "m2t-worker",
        ],
    ),
    ("tokio-stream", &["m2t-coordinator", "m2t-worker"]),
    (
        "tonic",
        &[
            "m2t",
            "m2t-coordinator",
            "m2t-coordinator-client",
            "m2t-proto",
            "m2t-worker",
        ],
    ),
    ("tonic-health", &["m2t-coordinator"]),
    ("tonic-reflection", &["m2t-coordinator"]),
    ("redb", &["m2t-coordinator", "m2t-run-files"]),
    ("axum", &["m2t-coordinator"]),
    ("hyper", &["m2t-coordinator"]),
    ("hyper-util", &["m2t-coordinator", "m2t-coordinator-client"]),
    ("tower", &["m2t-coordinator", "m2t-coordinator-client"]),
    (
        "rustls",
        &["m2t-bucket", "m2t-coordinator", "m2t-coordinator-client"],
    ),
    ("object_store", &["m2t-bucket"]),
    ("rustls-native-certs", &["m2t-bucket"]),
    ("ureq", &["m2t-bucket", "m2t-weights"]),
    ("tokio-rustls", &["m2t-coordinator", "m2t-coordinator-client"]),
    ("rustls-webpki", &["m2t-coordinator", "m2t-coordinator-client"]),
    ("rcgen", &["m2t-coordinator", "m2t-coordinator-client"]),
    ("cc", &["m2t-torch"]),
    ("libc", &["m2t-torch"]),
    ("libloading", &["m2t-torch"]),
    ("memmap2", &["m2t-data"]),
    ("tun-rs", &["m2t-tests"]),
    ("indicatif", &["m2t", "m2t-weights"]),
    ("crossterm", &["m2t"]),
    ("clap_complete", &["m2t-program"]),
    ("clap_mangen", &["m2t-program"]),
    ("tracing-subscriber", &["m2t-program"]),
    ("syn", &["m2t-tests"]),
    (
        "anyhow",
        &[
            "m2t",
            "m2t-coordinator",
            "m2t-encoder",
            "m2t-machine",
            "m2t-tests",
            "m2t-tools",
            "m2t-trainer",
            "m2t-training",
            "m2t-worker",
            "xtask",
        ],
    ),
];

pub(crate) fn packages() -> Vec<Package> {
    let metadata = MetadataCommand::new()
        .manifest_path(root().join("Cargo.toml"))
        .no_deps()
        .exec()
        .unwrap();
    metadata.packages
}

#[test]
fn crates_of_the_workspace_depend_on_each_other_as_documented() {
    let documented: BTreeMap<&str, BTreeSet<&str>> = WITHIN
        .iter()
        .map(|(name, on)| (*name, on.iter().copied().collect()))
        .collect();
    let packages = packages();
    let names: BTreeSet<&str> = packages.iter().map(|package| package.name.as_str()).collect();
    assert_eq!(names, documented.keys().copied().collect());
    for package in &packages {
        let within = package
            .dependencies
            .iter()
            .map(|dependency| dependency.name.as_str());
        for dependency in within.filter(|name| names.contains(name)) {
            assert!(
                documented[package.name.as_str()].contains(dependency),
                "{} must not depend on {dependency}; see ARCHITECTURE.md, or extend the table and explain why",
                package.name
            );
        }
    }
}

#[test]
fn pure_crates_depend_on_nothing_impure() {
    for package in packages() {
        let Some((_, allowed)) = PURE.iter().find(|(name, _)| *name == package.name.as_str()) else {
            continue;
        };
        let normal = package
            .dependencies
            .iter()
            .filter(|dependency| dependency.kind == DependencyKind::Normal);
        for dependency in normal {
            assert!(
                allowed.contains(&dependency.name.as_str()),
                "{} is pure and must not depend on {}",
                package.name,
                dependency.name
            );
        }
    }
}

#[test]
fn what_is_reserved_is_used_only_where_it_belongs() {
    for package in packages() {
        for dependency in &package.dependencies {
            let Some((_, owners)) = RESERVED.iter().find(|(name, _)| *name == dependency.name) else {
                continue;
            };
            assert!(
                owners.contains(&package.name.as_str()),
                "{} must not depend on {}, which is reserved for {}",
                package.name,
                dependency.name,
                owners.join(", ")
            );
        }
    }
}
