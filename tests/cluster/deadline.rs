//! Deadlines, from option and command to the audit. The core's tests check the timing, on a simulated clock.

use std::time::Duration;

use m2t_common::protocol::status::Status;
use testbed::Cluster;

use crate::{N_STEPS, on_at_least};

fn start(options: &[&str]) -> Cluster {
    let mut cluster = Cluster::new(on_at_least(2));
    cluster.coordinator_options = options.iter().map(ToString::to_string).collect();
    cluster.control.pace(Duration::from_millis(10));
    cluster.start_coordinator();
    cluster.start_daemon("a", "cpu:4");
    cluster
}

fn end_soon(cluster: &mut Cluster) {
    // The time that the run needs depends on the load of this machine.
    let mut seconds = 2;
    while let Err(refusal) = cluster.order(&["deadline", "--time", &format!("{seconds}s")]) {
        assert!(
            refusal.contains("the deadline is too near") && seconds < 60,
            "{refusal}"
        );
        seconds += 2;
    }
    cluster.expect_exit(0);
}

fn restart_without_journal(cluster: &mut Cluster) {
    cluster.coordinator().kill();
    std::fs::remove_file(
        cluster
            .output()
            .join("state")
            .join(m2t_run_files::journal::JOURNAL),
    )
    .unwrap();
    cluster.start_coordinator();
}

fn total_steps(status: &Status) -> u64 {
    status
        .progress
        .as_ref()
        .map_or(0, |progress| progress.total_steps)
}

#[test]
fn a_timed_run_keeps_its_deadline_without_its_journal_and_takes_another() {
    let mut cluster = start(&["--time", "2h"]);
    cluster.wait_for_step(N_STEPS + 1);
    let first = cluster.status().unwrap();
    assert!(
        first.deadline.is_some() && first.ends_at <= first.deadline,
        "{first:?}"
    );

    restart_without_journal(&mut cluster);
    let again = cluster.wait_for("steps", |status| status.ends_at.is_some());
    assert_eq!(again.deadline, first.deadline);
    assert!(total_steps(&again) > N_STEPS, "{again:?}");

    cluster.wait_for("a fitted length", |status| {
        (1..1_000_000).contains(&total_steps(status))
    });
    cluster.order(&["deadline", "--remove"]).unwrap();
    let ledger = cluster.output().join("ledger.json");
    cluster.wait_for("the ledger", |_| {
        std::fs::read_to_string(&ledger)
            .unwrap()
            .contains("removed_option")
    });
    restart_without_journal(&mut cluster);
    assert_eq!(
        cluster
            .wait_for("steps", |status| status.ends_at.is_some())
            .deadline,
        None
    );

    end_soon(&mut cluster);

    let last = cluster.metrics().pop().unwrap();
    assert!(last["statistics_momentum"].as_f64().unwrap() < 0.01, "{last}");
    let audit = cluster.audit();
    assert!(
        audit.contains(&format!("fitted to end at step {}\n", last["step"])),
        "{audit}"
    );
}

#[test]
fn a_deadline_that_is_too_near_is_refused_with_the_time_needed() {
    let mut cluster = start(&["--time", "1s"]);
    cluster.control.pace(Duration::from_millis(50));
    cluster.expect_exit(2);

    let failures = cluster.events("run_failed");
    assert!(failures[0].contains("the run needs at least"), "{failures:?}");
}

#[test]
fn a_finished_run_is_extended_by_time_alone_and_the_deadline_can_be_removed() {
    let mut cluster = start(&[]);
    cluster.expect_exit(0);

    cluster.coordinator_options = ["--extend", "--time", "2h"].map(String::from).into();
    cluster.start_coordinator();
    cluster.start_daemon("a", "cpu:4");
    cluster.wait_for_step(N_STEPS + 1);
    cluster.order(&["deadline", "--remove"]).unwrap();
    cluster.expect_exit(0);

    let rates = Vec::from_iter(
        cluster
            .metrics()
            .iter()
            .map(|line| line["learning_rate"].as_f64().unwrap()),
    );
    let (first, extension) = rates.split_at(N_STEPS as usize);
    assert!(
        extension.iter().any(|rate| Some(rate) > first.last()),
        "{rates:?}"
    );
    assert!(cluster.audit().starts_with("clean"));
}

#[test]
fn a_repeated_extension_by_steps_and_time_is_refused_once_the_steps_are_done() {
    let mut cluster = start(&[]);
    cluster.expect_exit(0);

    let steps = format!("--set=steps={}", N_STEPS + 1);
    cluster.coordinator_options = ["--extend", &steps, "--time=2h"].map(String::from).into();
    cluster.start_coordinator();
    cluster.start_daemon("a", "cpu:4");
    cluster.wait_for("a measured speed", |status| status.ends_at.is_some());
    end_soon(&mut cluster);

    let mut repeated = cluster.coordinator_process();
    repeated.expect_words(2, "--extend needs more epochs");
}
