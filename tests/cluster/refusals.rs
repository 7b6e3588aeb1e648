//! Machines and options that are refused, with the reason.

use testbed::{Cluster, pretend_data};

use crate::{assert_finished, held_at, patient};

#[test]
fn machines_with_a_taken_name_other_data_or_none_are_told_why_and_the_run_goes_on() {
    let mut cluster = held_at(5, patient());
    let other = cluster.path("other-data");
    pretend_data(&other, 322);
    for (name, options, words) in [
        ("a", &[][..], ["called a is already attached", "--name"]),
        ("c", &["--data", other.to_str().unwrap()], ["322", "323"]),
    ] {
        let mut refused = cluster.daemon_process(name, "cpu:1", options);
        refused.expect_exit(2);
        let said = refused.output();
        assert!(words.iter().all(|word| said.contains(word)), "{said}");
    }

    let waiting = cluster.daemon_process("d", "cpu:1", &["--data", "/nowhere"]);
    waiting.wait_for_text("/nowhere");
    cluster.wait_for("the reason in the status", |status| {
        status.events.iter().any(|event| event.text.contains("/nowhere"))
    });
    cluster.control.release();
    assert_finished(&mut cluster);
}

#[test]
fn bad_options_are_refused_in_a_sentence() {
    let mut cluster = Cluster::new(patient());
    cluster.start_coordinator();
    for (devices, more, expected) in [
        ("gpu", &[][..], "cpu:2"),
        ("0-3", &[], "--devices 0,1,2,3: no NVIDIA driver on this machine"),
        ("cpu:1", &["--name", "two words"], "--name"),
        ("cpu:1", &["--trainer", "/nowhere/m2t-trainer"], "--trainer"),
    ] {
        let mut daemon = cluster.daemon_process("a", devices, more);
        daemon.expect_exit(2);
        let said = daemon.output();
        assert!(
            said.contains(expected) && !said.contains("panicked"),
            "{devices} {more:?}: {said}"
        );
    }
}

#[test]
fn a_status_that_cannot_be_had_is_one_sentence() {
    let mut cluster = Cluster::new(patient());
    cluster.start_coordinator();
    cluster.coordinator().kill();
    let mut status = cluster.m2t(&["status"]);
    status.expect_exit(1);
    let said = status.output();
    assert!(
        said.starts_with("m2t: no coordinator answers at 127.0.0.1:"),
        "{said}"
    );
    assert_eq!(said.lines().count(), 1, "{said}");
}
