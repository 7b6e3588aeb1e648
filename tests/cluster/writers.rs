//! The first machine cannot write checkpoints. Another one does, and no step is done twice.

use testbed::{Cluster, ClusterSettings, Sharing};

use crate::{assert_finished, wait_for_checkpoint, wait_held_at};

/// Returns a run that waits before `step`. The disk of its first machine has just become full.
fn full_at(step: u64, sharing: Sharing) -> Cluster {
    let mut cluster = Cluster::new(ClusterSettings::fake());
    cluster.sharing = sharing;
    cluster.control.hold(step);
    cluster.start_coordinator();
    cluster.start_daemon("a", "cpu:2");
    cluster.start_daemon("b", "cpu:2");
    wait_for_checkpoint(&cluster, step / 8 * 8);
    wait_held_at(&cluster, step);
    cluster.control.fill_disk("a");
    cluster
}

fn assert_finished_from_memory(cluster: &mut Cluster) {
    cluster.control.release();
    assert_finished(cluster);
    let said = cluster.coordinator().output();
    assert!(said.contains("machine a cannot write checkpoints"), "{said}");
    let formed = said.lines().find(|line| line.contains("formed generation 2"));
    assert!(formed.unwrap().contains("in memory"), "{said}");
}

#[test]
fn another_machine_writes_during_the_run() {
    for sharing in [Sharing::Spool, Sharing::Shared] {
        let mut cluster = full_at(13, sharing);
        cluster.control.hold(17);
        cluster.coordinator().wait_for_text("generation 2 trains");
        cluster.control.hold(21);
        wait_for_checkpoint(&cluster, 20);
        assert_finished_from_memory(&mut cluster);
    }
}

#[test]
fn another_machine_writes_the_last_checkpoint() {
    assert_finished_from_memory(&mut full_at(58, Sharing::Spool));
}

#[test]
fn another_machine_writes_the_checkpoint_of_a_pause() {
    let mut cluster = full_at(13, Sharing::Spool);
    cluster.order(&["pause"]).unwrap();
    cluster.coordinator().wait_for_text("paused at step 13");
    cluster.order(&["resume"]).unwrap();
    assert_finished_from_memory(&mut cluster);
}

#[test]
fn another_machine_writes_the_checkpoint_of_a_stop() {
    let mut cluster = full_at(13, Sharing::Spool);
    cluster.order(&["stop"]).unwrap();
    cluster.expect_exit(4);
    cluster.coordinator().wait_for_text("continues from step 13");
}

#[test]
fn another_machine_writes_the_checkpoint_of_a_drain_that_leaves_too_few_devices() {
    let mut cluster = full_at(13, Sharing::Spool);
    cluster.order(&["drain", "a"]).unwrap();
    cluster.daemon("a").expect_exit(4);
    wait_for_checkpoint(&cluster, 13);
}
