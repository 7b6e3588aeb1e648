//! Daemons that die before they send their metrics. The run continues from their checkpoint, and records which steps
//! have no metrics.

use std::fs;

use m2t_run_files::{METRICS, TRAIN_LOG};
use rustix::process::Signal;
use testbed::fake::State;
use testbed::{Cluster, Process, S3, StoreFault};

use crate::{N_STEPS, patient, start, wait_for_head, wait_held_at};

/// Returns a run whose coordinator was killed at step 13, and whose daemons were killed at the checkpoint of `step`.
fn killed_with_checkpoint(step: u64, mirror: Option<&S3>) -> Cluster {
    let mut settings = patient();
    settings.experiment.push_str("ledger = \"full\"\n");
    let mut cluster = Cluster::new(settings);
    if let Some(s3) = mirror {
        cluster.coordinator_options = vec!["--mirror".to_owned(), s3.url("run")];
        cluster.coordinator_variables = s3.environment();
    }

    cluster.control.hold(13);
    start(&mut cluster);
    wait_for_lines(&cluster, 13);
    if mirror.is_some() {
        cluster
            .coordinator()
            .wait_for_text("mirrored the run up to checkpoint step-000000008");
    }

    cluster.coordinator().kill();
    cluster.control.hold(step);
    let checkpoint = cluster.output().join(format!("checkpoints/step-{step:09}"));
    testbed::wait_for("the checkpoint", || checkpoint.exists().then_some(()));

    kill_daemons(&mut cluster);
    cluster
}

fn kill_daemons(cluster: &mut Cluster) {
    for name in ["a", "b"] {
        cluster.daemon(name).signal(Signal::KILL);
    }
    for name in ["a", "b"] {
        cluster.daemon(name).wait();
        cluster.forget_daemon(name);
    }
}

fn wait_for_lines(cluster: &Cluster, n_lines: usize) {
    for name in [METRICS, TRAIN_LOG] {
        testbed::wait_for(&format!("{n_lines} lines in {name}"), || {
            let text = fs::read_to_string(cluster.output().join(name)).ok()?;
            (text.matches('\n').count() == n_lines).then_some(())
        });
    }
}

fn assert_finished_without(cluster: &Cluster, lost: &str) {
    let digest = State::at(&cluster.recipe(), N_STEPS).digest();
    assert!(cluster.events("run_finished")[0].contains(&digest));

    let events = cluster.events("metrics_lost");
    assert!(events.len() == 1 && events[0].contains(lost), "{events:?}");

    let said = cluster.audit_with_exit(0);
    assert!(said.contains(&format!("not logged: {lost};")), "{said}");
    assert!(said.contains(&format!("samples of {N_STEPS} steps")), "{said}");
}

#[test]
fn lines_that_died_with_the_daemons_are_named_even_after_the_journal_is_lost() {
    let mut cluster = killed_with_checkpoint(24, None);
    cluster.control.hold(35);
    start(&mut cluster);
    wait_for_lines(&cluster, 13 + 11);

    cluster.coordinator().kill();
    fs::remove_file(cluster.output().join("state/journal.redb")).unwrap();
    cluster.start_coordinator();
    wait_held_at(&cluster, 35);
    cluster.control.release();
    cluster.expect_exit(0);

    assert_finished_without(&cluster, "steps 14 to 24");
    assert_eq!(cluster.metrics()[13]["step"], 25);
}

#[test]
fn a_run_that_ended_without_its_coordinator_names_its_last_steps_as_not_logged() {
    let mut cluster = killed_with_checkpoint(N_STEPS, None);

    cluster.start_coordinator();
    cluster.expect_exit(0);

    assert_finished_without(&cluster, "steps 14 to 60");

    let page = cluster.path("report.html");
    let mut report = cluster.program("m2t");
    report.arg("report").arg(cluster.output()).arg("-o").arg(&page);
    Process::start("m2t report", &mut report).expect_exit(0);
    assert!(fs::read_to_string(page).unwrap().contains("60 of 60 steps"));
}

#[test]
fn a_gap_does_not_send_a_run_back_to_its_mirror() {
    let Some(s3) = S3::start() else { return };
    let mut cluster = killed_with_checkpoint(16, Some(&s3));
    start(&mut cluster);

    s3.proxy.fail(StoreFault::Cut);
    cluster.control.hold(25);
    wait_for_head(&cluster, 24);
    cluster.coordinator().kill();
    kill_daemons(&mut cluster);
    s3.proxy.heal();

    cluster.control.release();
    start(&mut cluster);
    cluster.expect_exit(0);

    let said = cluster.coordinator().output();
    assert!(said.contains("formed generation 3 from step 24 "), "{said}");
    assert_finished_without(&cluster, "steps 14 to 16");
}

#[test]
fn a_restart_does_not_excuse_lines_that_somebody_removed() {
    remove_lines_and_resume(|_| {});
}

#[test]
fn a_copy_without_its_journal_does_not_excuse_removed_lines() {
    remove_lines_and_resume(|cluster| fs::remove_dir_all(cluster.output().join("state")).unwrap());
}

fn remove_lines_and_resume(also: impl Fn(&Cluster)) {
    let mut cluster = Cluster::new(patient());
    cluster.control.hold(19);
    start(&mut cluster);
    wait_for_head(&cluster, 16);
    cluster.coordinator().kill();
    kill_daemons(&mut cluster);

    also(&cluster);
    for name in [METRICS, TRAIN_LOG] {
        let path = cluster.output().join(name);
        let text = fs::read_to_string(&path).unwrap();
        fs::write(&path, String::from_iter(text.split_inclusive('\n').take(10))).unwrap();
    }
    cluster.control.release();
    start(&mut cluster);
    cluster.expect_exit(0);

    assert_eq!(cluster.events("metrics_lost").len(), 0);
    let said = cluster.audit_with_exit(1);
    assert!(said.contains("it is of step 17 instead of 11"), "{said}");
}
