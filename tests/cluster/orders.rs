//! Operator commands: pause, resume, drain and dismiss.

use m2t_common::protocol::status::PhaseName;
use rustix::process::Signal;

use crate::{assert_finished, held_at, on_at_least, patient};

#[test]
fn a_run_is_paused_and_resumed_and_ends_as_if_nothing_had_been() {
    let mut cluster = held_at(13, patient());
    let mut pause = cluster.m2t(&["pause"]);
    pause.expect_exit(0);
    assert!(
        pause.output().starts_with("pausing: "),
        "the command says what will happen"
    );
    let paused = cluster.wait_for("the pause", |status| status.phase == PhaseName::Paused);
    assert!(
        paused.reason.contains("with 4 devices ready"),
        "{}",
        paused.reason
    );
    let at = paused.progress.unwrap().step;
    cluster.control.release();

    // A restarted coordinator keeps the run paused.
    cluster.coordinator().kill();
    cluster.start_coordinator();
    let paused = cluster.wait_for("the pause again", |status| {
        status.phase == PhaseName::Paused && status.reason.contains("with 4 devices ready")
    });
    assert_eq!(paused.progress.unwrap().step, at);

    let mut resume = cluster.m2t(&["resume"]);
    resume.expect_exit(0);
    let mut again = cluster.m2t(&["resume"]);
    again.expect_exit(2);
    assert_eq!(
        again.output(),
        "m2t: the run is not paused; m2t status shows where it stands"
    );
    assert_finished(&mut cluster);
}

#[test]
fn a_drained_machine_leaves_and_the_others_go_on() {
    let mut cluster = held_at(13, on_at_least(2));
    let mut unknown = cluster.m2t(&["drain", "c"]);
    unknown.expect_exit(2);
    assert_eq!(
        unknown.output(),
        "m2t: no machine is called c; attached machines: a, b"
    );
    cluster.m2t(&["drain", "b"]).expect_exit(0);
    cluster.daemon("b").expect_exit(4);
    cluster.forget_daemon("b");
    cluster.control.release();
    assert_finished(&mut cluster);
}

#[test]
fn a_signalled_machine_leaves_after_a_drain_and_stays_in_the_status_until_it_is_dismissed() {
    let mut cluster = held_at(13, on_at_least(2));
    cluster.daemon("b").signal(Signal::TERM);
    cluster.daemon("b").expect_exit(4);
    cluster.forget_daemon("b");
    let before = cluster.wait_for("the loss", |status| status.lost_machines.len() == 1);

    cluster.wait_for_devices(2);
    cluster.coordinator().kill();
    cluster.start_coordinator();
    assert_eq!(cluster.wait_for_devices(2).lost_machines, before.lost_machines);
    let shown = cluster.m2t(&["status"]).output();
    let first_line = shown.lines().next().unwrap();
    assert!(
        first_line.ends_with("1 of 2 machines, at about 50 % of full speed"),
        "{shown}"
    );

    cluster.m2t(&["dismiss", "a"]).expect_exit(2);
    cluster.m2t(&["dismiss", "b"]).expect_exit(0);
    assert_eq!(cluster.status().unwrap().lost_machines, []);
    cluster.control.release();
    assert_finished(&mut cluster);
}
