//! Elastic batches, from the operator's command to the audit of every sample.

use m2t_common::protocol::status::{PhaseName, Status};
use testbed::{Cluster, Process};

use crate::{N_STEPS, patient, wait_held_at};

/// Returns a cluster with four ranks of 12 images and a full ledger, which begins on three devices.
fn cluster() -> Cluster {
    let mut settings = patient();
    settings.min_devices = Some(3);
    settings.experiment = settings.experiment.replace("batch = 16", "batch = 48");
    settings.experiment += "ledger = \"full\"\n";
    let mut cluster = Cluster::new(settings);
    cluster.coordinator_options.push("--machines=1".to_owned());
    cluster
}

fn start(cluster: &mut Cluster) {
    cluster.start_coordinator();
    cluster.start_daemon("a", "cpu:3");
}

/// Waits until exactly `n_devices` train, with `n_images` each.
fn wait_for_shares(cluster: &Cluster, n_devices: usize, n_images: u64) -> Status {
    cluster.wait_for(&format!("{n_devices} shares of {n_images} images"), |status| {
        let devices = status.machines.iter().flat_map(|machine| &machine.devices);
        let fitting = devices.filter(|device| device.shard.end - device.shard.start == n_images);
        status.phase == PhaseName::Training && fitting.count() == n_devices
    })
}

fn train_until(cluster: &Cluster, step: u64) -> Status {
    cluster.control.hold(step);
    wait_held_at(cluster, step)
}

#[test]
fn every_sample_counts_once_while_an_elastic_run_grows_shrinks_and_restarts() {
    let mut cluster = cluster();
    cluster.control.hold(10);
    start(&mut cluster);
    let fixed = wait_held_at(&cluster, 10);
    assert!(!fixed.is_elastic);
    assert!((fixed.elastic_gain.unwrap() - 1.5).abs() < 0.1, "{fixed:?}");

    cluster.order(&["elastic"]).unwrap();
    assert_eq!(wait_for_shares(&cluster, 3, 16).elastic_gain, None);
    train_until(&cluster, 20);

    // More devices than ranks.
    cluster.start_daemon("b", "cpu:3");
    wait_for_shares(&cluster, 6, 8);
    train_until(&cluster, 30);

    cluster.coordinator().kill();
    cluster.start_coordinator();
    assert!(train_until(&cluster, 35).is_elastic);

    cluster.daemon("a").kill();
    cluster.forget_daemon("a");
    // The other trainers notice the loss in their next step.
    cluster.control.hold(36);
    wait_for_shares(&cluster, 3, 16);
    assert_eq!(train_until(&cluster, 45).goodput.unwrap().trained, 45 * 48);
    cluster.control.release();
    cluster.expect_exit(0);

    let audit = cluster.audit();
    for line in [
        "steps 0 to 10 on 3 devices\n",
        "steps 10 to 20 on 3 devices, in 3 elastic slices of 16 images",
        "on 6 devices, in 6 elastic slices of 8 images",
        &format!("samples of {N_STEPS} steps: each rank consumed the planned ones"),
    ] {
        assert!(audit.contains(line), "{audit}");
    }
    assert!(!audit.contains("missing"), "{audit}");
}

#[test]
fn a_stopped_run_becomes_elastic_with_the_option_and_its_report_shows_that() {
    let mut cluster = cluster();
    cluster.control.hold(10);
    start(&mut cluster);
    wait_held_at(&cluster, 10);
    cluster.order(&["stop"]).unwrap();
    cluster.expect_exit(4);

    cluster.coordinator_options.push("--elastic".to_owned());
    cluster.control.release();
    start(&mut cluster);
    cluster.expect_exit(0);

    let mut report = cluster.program("m2t");
    report.current_dir(cluster.path("."));
    Process::start("m2t report", report.arg("report").arg(cluster.output())).expect_exit(0);
    let page = std::fs::read_to_string(cluster.path("report.html")).unwrap();
    for text in ["Goodput", "Elastic batches", "in 50 steps"] {
        assert!(page.contains(text), "{text}");
    }
}
