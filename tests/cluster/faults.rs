//! Processes that die, hang or fail. The run still ends with the state of an undisturbed run.

use m2t_common::protocol::status::PhaseName;
use rustix::process::Signal;
use testbed::fake::Fault;
use testbed::{Cluster, wait_until_gone};

use crate::{
    assert_finished, held_at, on_at_least, patient, ranks_of, start, wait_for_checkpoint, wait_held_at,
    with_timeout,
};

#[test]
fn a_trainer_that_is_killed_or_exits_costs_a_generation_and_is_reported_with_its_last_words() {
    let mut cluster = held_at(2, patient());
    cluster.control.fault("a:0", 3, Fault::Exit(9));
    cluster.control.fault("b:1", 13, Fault::Die);
    cluster.control.release();
    assert_finished(&mut cluster);

    for (machine, said) in [
        (
            "a",
            "the trainer of device 0 ended with exit status 9: simulated failure before step 3",
        ),
        ("b", "the trainer of device 1 was killed by signal 9"),
    ] {
        cluster.daemon(machine).wait_for_text(said);
    }
    assert_eq!(cluster.events("generation_ended").len(), 2);
}

#[test]
fn a_trainer_that_hangs_holds_up_no_new_generation() {
    let mut cluster = held_at(12, with_timeout("3s"));
    // The trainer that dies ends the generation. The next one can begin only without the one that hangs.
    cluster.control.fault("a:1", 13, Fault::Hang);
    cluster.control.fault("b:1", 13, Fault::Die);
    cluster.control.release();
    assert_finished(&mut cluster);
    cluster
        .daemon("a")
        .wait_for_text("killed the trainer of device 1");
}

#[test]
fn trainers_that_fail_again_and_again_end_the_run() {
    let mut cluster = Cluster::new(on_at_least(1));
    // A fake trainer fails at once if its control folder is missing.
    std::fs::remove_dir_all(cluster.control.folder()).unwrap();
    cluster.coordinator_options = ["--machines=1", "--set=run.restarts=1"].map(String::from).into();
    cluster.start_coordinator();
    cluster.start_daemon("a", "cpu:1");
    cluster.expect_exit(3);
    let failures = cluster.events("run_failed");
    assert!(failures[0].contains("keep failing"), "{failures:?}");
}

#[test]
fn a_killed_daemon_takes_its_trainers_along_and_may_come_back() {
    let mut cluster = held_at(13, patient());
    let trainers = ["b:0", "b:1"].map(|device| cluster.control.pid(device).unwrap());
    cluster.daemon("b").kill();
    for trainer in trainers {
        wait_until_gone(trainer);
    }
    cluster.control.hold(14);
    cluster.wait_for("the number of missing devices", |status| {
        status.phase == PhaseName::Regrouping && status.reason.contains("2 of 4 devices; waiting for 2")
    });

    cluster.start_daemon("b", "cpu:2");
    let status = wait_held_at(&cluster, 14);
    assert_eq!(ranks_of(&status, "b").len(), 2);
    cluster.control.release();
    assert_finished(&mut cluster);
}

#[test]
fn a_killed_coordinator_finds_its_generation_at_work_or_else_the_newest_checkpoint() {
    let mut cluster = held_at(13, patient());
    cluster.coordinator().kill();
    cluster
        .daemon("a")
        .wait_for_text("waiting for the coordinator at");
    cluster.start_coordinator();
    let generation = wait_held_at(&cluster, 13).generation;
    assert_eq!(generation.0, 1, "the trainers must keep running");

    wait_for_checkpoint(&cluster, 8);
    for name in ["a", "b"] {
        cluster.daemon(name).signal(Signal::KILL);
    }
    cluster.coordinator().kill();
    cluster.control.release();
    start(&mut cluster);
    assert_finished(&mut cluster);
    cluster
        .coordinator()
        .wait_for_text("formed generation 2 from step 8");
}

#[test]
fn a_silent_daemon_is_lost_and_its_successor_takes_over() {
    let mut cluster = held_at(13, with_timeout("3s"));
    cluster.daemon("b").signal(Signal::STOP);
    cluster.wait_for("the loss of the silent machine", |status| {
        status.phase == PhaseName::Regrouping && status.reason.contains("waiting for 2")
    });
    cluster.daemon("b").signal(Signal::CONT);
    let status = wait_held_at(&cluster, 13);
    assert_eq!(ranks_of(&status, "b").len(), 2);
    cluster.control.release();
    assert_finished(&mut cluster);
}
