//! What trainers report, and the coordinator acts on: their times, states, measures and failed checkpoints.

use std::time::Duration;

use testbed::{Cluster, Sharing};

use crate::{assert_finished, patient, start, wait_for_checkpoint, wait_held_at};

#[test]
fn one_of_four_devices_at_half_speed_is_named_within_50_steps() {
    // Fake trainers report the times that the test gives them.
    let mut cluster = Cluster::new(patient());
    cluster.control.pace(Duration::from_millis(10));
    cluster.control.pace_of("b:1", Duration::from_millis(20));
    cluster.control.hold(50);
    start(&mut cluster);
    wait_held_at(&cluster, 50);

    let table = cluster.m2t(&["status"]).output();
    let warnings: Vec<_> = table.lines().filter(|line| line.starts_with("warning")).collect();
    let expected =
        "warning       ◐ device b:1 holds the group back: it needs 2.0 times as long as the others";
    assert_eq!(warnings, [expected], "{table}");
    let devices = table.lines().filter(|line| line.contains(" cpu "));
    assert_eq!(devices.filter(|line| line.contains(" ms, peers ")).count(), 4);

    cluster.control.release();
    assert_finished(&mut cluster);
    assert_eq!(cluster.events("device_slow").len(), 1);
}

#[test]
fn a_corrupted_first_device_is_named_and_its_checkpoints_count_no_more() {
    let mut settings = patient();
    settings.experiment.push_str("verify_every = 20\n");
    let mut cluster = Cluster::new(settings);
    cluster.control.corrupt("a:0", 30);
    cluster.control.hold(39);
    start(&mut cluster);
    wait_for_checkpoint(&cluster, 32);

    // Without this, the run could end before the coordinator has compared the states.
    cluster.control.hold(41);
    cluster.wait_for("the next generation", |status| status.generation.0 == 2);
    cluster.control.release();
    assert_finished(&mut cluster);

    let named = cluster.events("replica_differs");
    assert!(
        matches!(&named[..], [one] if one.starts_with("at step 40 the state of a:0 differs")),
        "{named:?}"
    );
    // The checkpoint of step 40 is suspect too, but may be reported too late to be named.
    let suspects = cluster.events("checkpoint_suspect");
    assert!(
        suspects.iter().any(|text| text.contains("step-000000032")),
        "{suspects:?}"
    );
}

#[test]
fn a_run_fails_if_its_collapse_lasts_or_is_there_in_the_end() {
    for (healthy, hold) in [(30, 40), (59, 61)] {
        let mut cluster = Cluster::new(patient());
        cluster.control.collapse_after(healthy);
        cluster.control.hold(hold);
        start(&mut cluster);

        cluster.expect_exit(3);
        let failures = cluster.events("run_failed");
        assert!(failures[0].contains("collapsed"), "{failures:?}");
    }
}

#[test]
fn another_machine_writes_the_checkpoints_that_the_first_cannot() {
    for sharing in [Sharing::Spool, Sharing::Shared] {
        let mut cluster = Cluster::new(patient());
        cluster.sharing = sharing;
        cluster.control.hold(13);
        start(&mut cluster);
        wait_for_checkpoint(&cluster, 8);

        cluster.control.fill_disk("a");
        cluster.control.hold(17);
        cluster.coordinator().wait_for_text("generation 2 trains");
        cluster.control.release();
        assert_finished(&mut cluster);

        let said = cluster.coordinator().output();
        assert!(said.contains("machine a cannot write checkpoints"), "{said}");
        let formed = said.lines().find(|line| line.contains("formed generation 2"));
        assert!(formed.unwrap().contains("in memory"), "{said}");
    }
}
