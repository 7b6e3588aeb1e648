//! Programs with `--service`: a signal ends only the program that gets it, and an operator's stop ends all.

use std::os::unix::fs::PermissionsExt;

use m2t_common::protocol::status::{PhaseName, RunEvent};
use rustix::process::Signal;
use testbed::{Cluster, Process, wait_until_gone};

use crate::{assert_finished, on_at_least, patient, start, wait_held_at};

/// Returns services that wait at step 13, which has no checkpoint.
fn services() -> Cluster {
    let mut cluster = Cluster::new(on_at_least(2));
    cluster.options = vec!["--service"];
    cluster.control.hold(13);
    start(&mut cluster);
    cluster.wait_for_devices(4);
    wait_held_at(&cluster, 13);
    cluster
}

#[test]
fn a_restart_of_the_coordinator_and_then_of_a_worker_changes_no_bit() {
    let mut cluster = services();
    let trainer = cluster.control.pid("a:0").unwrap();
    cluster.coordinator().signal(Signal::TERM);
    cluster.coordinator().expect_exit(5);
    assert!(cluster.output().join("checkpoints/step-000000013").is_dir());
    wait_until_gone(trainer);
    for name in ["a", "b"] {
        // By now it has looked whether the output folder says that the run has ended.
        cluster.daemon(name).wait_for_text("Connection refused");
    }
    cluster.control.hold(21);
    cluster.start_coordinator();
    cluster.wait_for_devices(4);
    wait_held_at(&cluster, 21);

    cluster.daemon("b").signal(Signal::TERM);
    cluster.daemon("b").expect_exit(5);
    cluster.wait_for_devices(2);
    // A group grows only after a step.
    cluster.control.hold(22);
    cluster.start_daemon("b", "cpu:2");
    cluster.wait_for_devices(4);
    cluster.control.release();
    assert_finished(&mut cluster);
}

#[test]
fn a_signal_at_all_services_ends_all_with_a_checkpoint() {
    let mut cluster = services();
    cluster.coordinator().signal(Signal::TERM);
    cluster.daemon("a").signal(Signal::TERM);
    cluster.daemon("b").signal(Signal::TERM);
    cluster.expect_exit(5);
    assert!(cluster.output().join("checkpoints/step-000000013").is_dir());
}

/// Slurm does so when it preempts a job.
#[test]
fn a_second_sigterm_does_not_cut_the_drain_of_a_service_short() {
    let mut cluster = services();
    let trainer = cluster.control.pid("b:0").unwrap();
    testbed::signal(trainer, Signal::STOP);
    cluster.daemon("b").signal(Signal::TERM);
    cluster
        .daemon("b")
        .wait_for_text("leaving: waiting for the group");
    cluster.daemon("b").signal(Signal::TERM);
    cluster.wait_for("the drain", |status| status.phase == PhaseName::Draining);
    testbed::signal(trainer, Signal::CONT);
    cluster.daemon("b").expect_exit(5);
    let status = cluster.wait_for_devices(2);
    let is_drain = |event: &RunEvent| event.text.ends_with("it drained at step 13");
    assert!(status.events.iter().any(is_drain), "{:#?}", status.events);
}

#[test]
fn drain_and_stop_end_services_with_4() {
    let mut cluster = services();
    cluster.order(&["drain", "b"]).unwrap();
    cluster.daemon("b").expect_exit(4);
    cluster.order(&["stop"]).unwrap();
    cluster.expect_exit(4);
}

#[test]
fn a_token_that_its_group_can_read_counts_only_as_a_credential_of_systemd() {
    let mut cluster = Cluster::new(patient());
    cluster.start_coordinator();
    let credentials = cluster.path("credentials");
    std::fs::create_dir(&credentials).unwrap();
    let token = credentials.join("worker.token");
    std::fs::copy(cluster.token_file("worker"), &token).unwrap();
    let start = |mode, folder: &std::path::Path| {
        std::fs::set_permissions(&token, PermissionsExt::from_mode(mode)).unwrap();
        let mut command = cluster.program("m2t-worker");
        command.args([
            "--devices",
            "cpu:1",
            "--coordinator",
            &cluster.address().to_string(),
        ]);
        command.env("M2T_TOKEN_FILE", &token);
        Process::start("daemon", command.env("CREDENTIALS_DIRECTORY", folder))
    };
    for (mode, folder) in [
        (0o440, &cluster.path("data")),
        (0o440, &"".into()),
        (0o444, &credentials),
        (0o460, &credentials),
    ] {
        let mut refused = start(mode, folder);
        refused.expect_words(2, "can be read by other users");
    }
    start(0o440, &credentials).wait_for_text("joined the run");
}
