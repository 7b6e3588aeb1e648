//! Stopped runs: all devices stop after the same step and write a checkpoint, from which the run continues.

use rustix::process::Signal;
use testbed::{Cluster, ClusterSettings, wait_until_gone};

use crate::{assert_finished, held_at, patient, wait_held_at};

#[test]
fn a_second_interrupt_ends_a_daemon_at_once() {
    let mut cluster = held_at(5, patient());
    let trainers = ["a:0", "a:1"].map(|device| cluster.control.pid(device).unwrap());
    // A suspended coordinator cannot drain the group.
    cluster.coordinator().signal(Signal::STOP);
    cluster.daemon("a").signal(Signal::INT);
    cluster
        .daemon("a")
        .wait_for_text("leaving: waiting for the group");

    // Signals within a second count as one.
    std::thread::sleep(std::time::Duration::from_secs(1));
    cluster.daemon("a").signal(Signal::INT);
    cluster
        .daemon("a")
        .wait_for_text("a second interrupt kills the trainers");
    cluster.daemon("a").expect_exit(4);
    for trainer in trainers {
        wait_until_gone(trainer);
    }
}

#[test]
fn a_coordinator_without_daemons_and_a_daemon_without_a_coordinator_stop_at_once() {
    let mut cluster = Cluster::new(patient());
    cluster.start_coordinator();
    cluster.coordinator().signal(Signal::INT);
    cluster.expect_exit(4);

    cluster.start_daemon("a", "cpu:1");
    cluster
        .daemon("a")
        .wait_for_text("waiting for the coordinator at");
    cluster.daemon("a").signal(Signal::TERM);
    cluster.daemon("a").expect_exit(4);
}

#[test]
fn a_stopped_run_continues_at_the_exact_step_and_at_once_on_fewer_devices() {
    let mut cluster = Cluster::new(ClusterSettings {
        min_devices: None,
        ..patient()
    });
    // Step 13 is neither the end of an epoch nor a multiple of `checkpoint_every`.
    cluster.control.hold(13);
    cluster.start_coordinator();
    cluster.start_daemon("a", "cpu:4");
    wait_held_at(&cluster, 13);
    cluster.coordinator().signal(Signal::TERM);
    cluster.expect_exit(4);
    assert!(cluster.output().join("checkpoints/step-000000013").is_dir());

    cluster.coordinator_options.push("--machines=1".to_owned());
    cluster.start_coordinator();
    cluster.start_daemon("a", "cpu:1");
    let status = wait_held_at(&cluster, 13);
    assert_eq!(status.generation.0, 2);
    assert!(
        !status.events.iter().any(|event| event.kind == "recovering"),
        "{:#?}",
        status.events
    );
    cluster.control.release();
    assert_finished(&mut cluster);
}
