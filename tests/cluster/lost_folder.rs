//! An output folder that is removed for good: a stop request still ends the run, and says what is lost.

use rustix::process::Signal;
use testbed::{Cluster, ClusterSettings};

use crate::{two_daemons_of_two, wait_held_at};

#[test]
fn a_stop_ends_a_run_whose_folder_was_removed() {
    let mut cluster = two_daemons_of_two();
    cluster.control.hold(13);
    wait_held_at(&cluster, 13);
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
    let mut cluster = Cluster::new(ClusterSettings::fake());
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
