//! An output folder that is removed for good: a stop request still ends the run, and says what is lost.

use rustix::process::Signal;
use testbed::Cluster;

use crate::{assert_finished, held_at, patient};

#[test]
fn a_stop_ends_a_run_whose_folder_was_removed() {
    let mut cluster = held_at(13, patient());
    cluster.wait_for("the checkpoint of step 8", |status| status.checkpoint.is_some());
    std::fs::rename(cluster.output(), cluster.path("removed")).unwrap();
    cluster.order(&["stop"]).unwrap();
    cluster.expect_exit(4);
    let said = cluster.coordinator().output();
    assert!(said.contains("lost are 5 steps and "), "{said}");
    assert!(
        said.contains("continues from step 8; if it was removed"),
        "{said}"
    );
    assert!(!cluster.output().exists());
}

#[test]
fn a_signal_ends_a_coordinator_whose_folder_another_run_has_taken() {
    let mut cluster = Cluster::new(patient());
    cluster.start_coordinator();
    cluster.wait_for("an answer", |_| true);
    std::fs::rename(cluster.output(), cluster.path("removed")).unwrap();
    std::fs::create_dir(cluster.path("other")).unwrap();
    for name in [".probe", "coordinator.json"] {
        std::fs::write(cluster.path("other").join(name), "of another run").unwrap();
    }
    std::fs::rename(cluster.path("other"), cluster.output()).unwrap();
    cluster.coordinator().signal(Signal::TERM);
    cluster.expect_exit(4);
    cluster
        .coordinator()
        .wait_for_text("ends without its output folder");
    let announced = std::fs::read_to_string(cluster.output().join("coordinator.json"));
    assert_eq!(announced.unwrap(), "of another run");
}

#[test]
fn trainers_that_outlive_their_folder_write_nothing_into_the_one_that_takes_its_place() {
    let mut cluster = held_at(13, patient());
    cluster.coordinator().kill();
    std::fs::rename(cluster.output(), cluster.path("removed")).unwrap();
    std::fs::create_dir(cluster.output()).unwrap();
    // The trainers pass the checkpoints of steps 16 and 20 before this one ends.
    cluster.control.fault("a:0", 22, testbed::fake::Fault::Exit(1));
    cluster.control.release();
    cluster.daemon("a").wait_for_text("simulated failure");
    assert_eq!(std::fs::read_dir(cluster.output()).unwrap().count(), 0);
}

#[test]
fn a_probe_that_is_removed_is_written_again_and_the_run_finishes() {
    let mut cluster = held_at(58, patient());
    std::fs::remove_file(cluster.output().join(".probe")).unwrap();
    cluster.control.release();
    assert_finished(&mut cluster);
}
