//! The real trainer on photographs: results are equal to the bit in every placement and after a kill.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod backbones;
mod cut_links;
mod elastic;
mod evaluation;
mod fused_norms;
mod gpu;
mod gpu_clusters;
mod gpu_counts;
mod gpu_faults;
mod libraries;
mod more_views;
mod own_loss;
mod regroup;
mod resident;
mod survival;
mod transformers;
mod verification;
mod whole_batch;

use std::path::PathBuf;

use rustix::process::Signal;
use testbed::{Binaries, Cluster, ClusterSettings, Variants, computed_once, photographs, real_photographs};

/// Takes only seconds, but covers several epochs, all augmentations, float32 and the exact sum.
const EXPERIMENT: &str = r#"
arch = "resnet18"
channels = 8
hidden_dim = 32
low_dim = 16
pixels = 64
batch = 16
steps = 16
warmup_epochs = 0
lr256 = 0.5
[run]
checkpoint_every = 5
measured_images = 64
"#;

const FOUR_DEVICES: &[(&str, &str)] = &[("a", "cpu:2"), ("b", "cpu:2")];

/// Digest of the final state, and the losses of every committed step.
type Course = (String, Vec<(u64, Vec<f64>)>);

fn cluster(data: PathBuf, min_devices: Option<u32>) -> Cluster {
    let mut cluster = Cluster::new(ClusterSettings {
        world: 4,
        min_devices,
        experiment: EXPERIMENT.to_owned(),
        data: Some(data),
        trainer: Binaries::get().path("m2t-trainer"),
        log: None,
    });
    cluster.start_coordinator();
    cluster
}

fn run(data: PathBuf, daemons: &[(&str, &str)]) -> Course {
    let mut cluster = cluster(data, Some(1));
    // Started together, so that the first generation has all devices.
    for (name, devices) in daemons {
        cluster.start_daemon(name, devices);
    }
    cluster.expect_exit(0);
    course(&cluster)
}

/// Returns the course of four devices on [`photographs`] that nothing disturbs.
fn calm() -> Course {
    let train = || serde_json::to_string(&run(photographs(), FOUR_DEVICES)).unwrap();
    serde_json::from_str(&computed_once("calm-course", train)).unwrap()
}

fn course(cluster: &Cluster) -> Course {
    let digest = cluster.trainer_output(&["digest", &cluster.output().display().to_string()]);
    let losses = cluster
        .metrics()
        .iter()
        .map(|line| {
            let losses = serde_json::from_value(line["loss_by_rank"].clone()).unwrap();
            (line["step"].as_u64().unwrap(), losses)
        })
        .collect();
    (digest, losses)
}

#[test]
fn photographs_train_to_the_same_bits_in_every_placement() {
    assert_same_bits_in_every_placement(photographs(), &calm());
    if let Some(real) = real_photographs().filter(|_| Variants::asked_for().takes(1, 3)) {
        assert_same_bits_in_every_placement(real.clone(), &run(real, FOUR_DEVICES));
    }
}

fn assert_same_bits_in_every_placement(data: PathBuf, four_devices: &Course) {
    assert_eq!(four_devices.1.len(), 16);
    assert_eq!(four_devices.0.len(), 64, "a digest: {:?}", four_devices.0);
    assert_ne!(
        four_devices.1[0].1, four_devices.1[15].1,
        "the losses must change"
    );
    assert_eq!(
        run(data.clone(), &[("a", "cpu:1")]),
        *four_devices,
        "one device hosts all ranks"
    );
    assert_eq!(
        run(data, &[("a", "cpu:2"), ("b", "cpu:1")]),
        *four_devices,
        "three devices"
    );
}

/// Kills the daemons and the coordinator. Deletes a checkpoint that is ahead of the metrics, because the run would continue
/// from it without the lines that died with the programs, and [`course`] needs every line.
fn kill_all(cluster: &mut Cluster, daemons: &[&str]) {
    for daemon in daemons {
        cluster.daemon(daemon).signal(Signal::KILL);
    }
    cluster.coordinator().signal(Signal::KILL);
    for daemon in daemons {
        cluster.daemon(daemon).wait();
    }
    cluster.coordinator().wait();

    let metrics = std::fs::read_to_string(cluster.output().join("metrics.jsonl")).unwrap();
    let n_lines = metrics.matches('\n').count() as u64;
    let checkpoints = m2t_run_files::checkpoints::CheckpointFolder::of(&cluster.output());
    for name in checkpoints.list_by_ledger().unwrap().of_any_owner() {
        if name.step().0 > n_lines {
            checkpoints.delete(&name).unwrap();
        }
    }
}

#[test]
fn a_run_killed_in_mid_epoch_goes_on_to_the_same_bits() {
    let data = photographs();
    let calm = calm();
    let mut cluster = cluster(data, Some(4));
    cluster.start_daemon("a", "cpu:2");
    cluster.start_daemon("b", "cpu:2");
    // Between the checkpoints of steps 5 and 10, so that steps are lost and taken again.
    cluster.wait_for_step(7);
    kill_all(&mut cluster, &["a", "b"]);
    cluster.start_coordinator();
    cluster.start_daemon("a", "cpu:2");
    cluster.start_daemon("b", "cpu:2");
    cluster.expect_exit(0);
    assert_eq!(course(&cluster), calm);
}
