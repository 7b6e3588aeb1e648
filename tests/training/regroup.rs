//! Devices die, leave and join while real trainers run. No committed step is repeated, and the final state
//! equals that of an undisturbed run to the bit.

use m2t_common::recipe::random::RandomStream;
use rustix::process::Signal;
use testbed::{Cluster, photographs};

use crate::{calm, cluster, course};

/// Checks that every later generation started from a state in memory, and that the audit succeeds.
pub(crate) fn assert_nothing_lost(cluster: &Cluster) {
    let events = std::fs::read_to_string(cluster.output().join("events.jsonl")).unwrap();
    let from_memory = events
        .lines()
        .filter(|line| line.contains("\"generation_formed\""))
        .skip(1);
    for line in from_memory {
        assert!(line.contains("in memory"), "{line}\n{events}");
    }
    cluster.audit();
}

#[test]
fn a_device_killed_at_any_time_is_replaced_and_the_bits_are_the_calm_ones() {
    let data = photographs();
    let calm = calm();
    // Three seeds in a row kill two trainers and a daemon, on both machines.
    for seed in 0..3 {
        let mut times = RandomStream::new("kill times", &[seed]);
        let mut cluster = cluster(data.clone(), Some(1));
        cluster.start_daemon("a", "cpu:2");
        cluster.start_daemon("b", "cpu:2");
        cluster.wait_for_devices(4);
        cluster.wait_for_step(times.below(10));
        std::thread::sleep(std::time::Duration::from_millis(times.below(150)));
        let machine = if seed % 2 == 0 { "a" } else { "b" };
        if seed % 3 == 2 {
            cluster.daemon(machine).kill();
            cluster.start_daemon(machine, "cpu:2");
        } else {
            let victim = cluster.daemon(machine).children()[times.below(2) as usize];
            // The trainer may have finished already.
            testbed::signal(victim, Signal::KILL);
        }
        cluster.expect_exit(0);
        assert_nothing_lost(&cluster);
        assert_eq!(course(&cluster), calm, "kill times of seed {seed}");
    }
}

#[test]
fn a_group_shrinks_and_grows_in_mid_epoch_without_a_trace_in_the_bits() {
    let data = photographs();
    let calm = calm();
    let mut cluster = cluster(data, Some(1));
    for (name, devices) in [("a", "cpu:2"), ("b", "cpu:1"), ("c", "cpu:1")] {
        cluster.start_daemon(name, devices);
    }
    cluster.wait_for_devices(4);
    cluster.wait_for_step(2);
    cluster.daemon("c").kill();
    cluster.wait_for_devices(3);
    cluster.wait_for_step(4);
    cluster.daemon("b").kill();
    cluster.wait_for_devices(2);
    for name in ["b", "c"] {
        cluster.start_daemon(name, "cpu:1");
    }
    cluster.wait_for_devices(4);
    cluster.expect_exit(0);
    assert_nothing_lost(&cluster);
    assert_eq!(course(&cluster), calm);
}

#[test]
fn a_coordinator_that_is_killed_stops_no_trainer() {
    let data = photographs();
    let calm = calm();
    let mut cluster = cluster(data, Some(4));
    cluster.start_daemon("a", "cpu:2");
    cluster.start_daemon("b", "cpu:2");
    cluster.wait_for_step(3);
    cluster.coordinator().kill();
    // The run finishes without a coordinator.
    let last = cluster.output().join("checkpoints/step-000000016/manifest.json");
    testbed::wait_for("the last checkpoint", || last.exists().then_some(()));
    cluster.start_coordinator();
    cluster.expect_exit(0);
    assert_nothing_lost(&cluster);
    let audit = cluster.audit();
    assert!(audit.contains("1 generation"), "{audit}");
    assert_eq!(course(&cluster), calm);
}
