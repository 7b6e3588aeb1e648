//! `m2t resume --from`, combined with restores and with a coordinator that is away.

use m2t_run_files::checkpoints;
use rustix::process::Signal;
use testbed::Cluster;

use crate::{assert_finished, patient, wait_held_at};

/// Trains to step 26, and leaves a coordinator without workers that has gone back to step 8.
pub(crate) fn go_back(cluster: &mut Cluster) {
    cluster
        .coordinator_options
        .extend(["--set", "run.keep_checkpoints=20"].map(str::to_owned));
    cluster.control.hold(26);
    cluster.start_coordinator();
    cluster.start_daemon("a", "cpu:4");
    wait_held_at(cluster, 26);
    stop(cluster);
    cluster.forget_daemon("a");
    cluster.control.release();

    cluster.start_coordinator();
    cluster.order(&["resume", "--from", "8"]).unwrap();
    cluster.coordinator().wait_for_text("goes back");
}

pub(crate) fn restore(cluster: &mut Cluster, step: &str) {
    cluster.order(&["resume", "--from", step]).unwrap();
    cluster
        .coordinator()
        .wait_for_text(&format!("up to {step} count"));
}

pub(crate) fn stop(cluster: &mut Cluster) {
    cluster.order(&["stop"]).unwrap();
    cluster.expect_exit(4);
}

#[test]
fn undone_steps_are_restored_in_parts_and_deleted_ones_are_refused_at_once() {
    let mut cluster = Cluster::new(patient());
    go_back(&mut cluster);
    restore(&mut cluster, "16");

    std::fs::remove_dir_all(cluster.output().join("undone/checkpoints/step-000000024")).unwrap();
    let refusal = cluster.order(&["resume", "--from", "24"]).unwrap_err();
    assert!(refusal.contains("no checkpoint of step 24"), "{refusal}");

    restore(&mut cluster, "26");
    cluster.start_daemon("a", "cpu:4");
    assert_finished(&mut cluster);
}

#[test]
fn steps_that_are_repeated_without_the_coordinator_count_and_undone_ones_do_not() {
    let mut cluster = Cluster::new(patient());
    go_back(&mut cluster);
    cluster.control.hold(10);
    cluster.start_daemon("a", "cpu:4");
    wait_held_at(&cluster, 10);
    cluster.coordinator().signal(Signal::KILL);

    // As if a lost machine had written it late.
    let output = cluster.output();
    let late = "checkpoints/step-000000026";
    std::fs::rename(output.join("undone").join(late), output.join(late)).unwrap();
    cluster.control.hold(25);
    let repeated = output.join("checkpoints/step-000000024");
    testbed::wait_for("the checkpoint of step 24", || repeated.exists().then_some(()));
    assert_eq!(checkpoints::find(&output), repeated);

    cluster.start_coordinator();
    cluster.control.release();
    assert_finished(&mut cluster);
    assert_eq!(cluster.events("checkpoint_suspect").len(), 1);
    assert_eq!(cluster.events("checkpoint_damaged").len(), 0);
}
