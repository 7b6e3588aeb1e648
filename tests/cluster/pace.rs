//! The slow device in status and events. Fake trainers report the times that the test gives them.

use std::time::Duration;

use testbed::{Cluster, ClusterSettings};

use crate::{assert_finished, wait_held_at};

#[test]
fn one_of_four_devices_at_half_speed_is_named_within_50_steps() {
    let mut cluster = Cluster::new(ClusterSettings::fake());
    cluster.control.pace(Duration::from_millis(10));
    cluster.control.pace_of("b:1", Duration::from_millis(20));
    cluster.control.hold(50);
    cluster.start_coordinator();
    cluster.start_daemon("a", "cpu:2");
    cluster.start_daemon("b", "cpu:2");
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
    let events = std::fs::read_to_string(cluster.output().join("events.jsonl")).unwrap();
    assert_eq!(events.matches("\"device_slow\"").count(), 1, "{events}");
}
