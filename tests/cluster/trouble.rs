//! Trouble that machines share: data that cannot be read, and a coordinator that is away for long. No step is lost.

use m2t_common::Generation;
use m2t_common::protocol::manifest::CheckpointName;
use m2t_common::protocol::status::PhaseName;
use m2t_common::records::ledger::{LEDGER_FILE, RunLedger};
use testbed::Cluster;
use testbed::fake::Fault;

use crate::{assert_finished, held_at, on_at_least, patient, wait_held_at};

#[test]
fn data_that_are_away_are_waited_for_and_the_status_names_the_machine() {
    let mut cluster = held_at(13, patient());
    for device in ["a:1", "b:0"] {
        cluster.control.take_away(device);
    }
    cluster.control.release();
    let status = cluster.wait_for("two machines without data", |status| {
        let waits = |state: &str| state.starts_with("waiting for its data for ");
        status.machines.iter().all(|machine| waits(&machine.state))
    });
    assert!(
        status.reason.contains("cannot read its data for"),
        "{}",
        status.reason
    );
    assert_eq!(
        (status.phase, status.generation),
        (PhaseName::Training, Generation(1))
    );
    cluster.control.hold(20);
    for device in ["a:1", "b:0"] {
        cluster.control.bring_back(device);
    }
    assert_eq!(wait_held_at(&cluster, 20).generation, Generation(1));
    cluster.control.release();
    assert_finished(&mut cluster);
}

#[test]
fn whatever_happens_while_the_coordinator_is_away_is_told_later() {
    const LAST: u64 = 4_410;
    let mut settings = on_at_least(1);
    let length = format!("steps = {LAST}");
    settings.experiment = settings.experiment.replace("steps = 60", &length) + "ledger = \"full\"\n";
    let mut cluster = Cluster::new(settings);
    cluster.coordinator_options = ["--machines=1", "--set=run.checkpoint_every=400"]
        .map(String::from)
        .into();
    cluster.control.hold(13);
    cluster.start_coordinator();
    cluster.start_daemon("a", "cpu:1");
    wait_held_at(&cluster, 13);
    cluster.coordinator().kill();
    // Daemons keep 4,096 steps in memory.
    cluster.control.hold(4_400);
    let checkpoints = cluster.output().join("checkpoints");
    let n_kept = || {
        let names = std::fs::read_dir(&checkpoints)
            .unwrap()
            .flatten()
            .map(|entry| entry.file_name());
        names
            .filter_map(|name| CheckpointName::parse(name.to_str()?))
            .count()
    };
    // Two are to be kept, and a new one is unknown to the coordinator.
    testbed::wait_for("the last of three checkpoints", || {
        (checkpoints.join("step-000004400").exists() && n_kept() <= 3).then_some(())
    });
    cluster.start_coordinator();
    wait_held_at(&cluster, 4_400);
    cluster.control.release();
    cluster.expect_exit(0);
    let steps: Vec<u64> = cluster
        .metrics()
        .iter()
        .map(|line| line["step"].as_u64().unwrap())
        .collect();
    assert_eq!(steps, Vec::from_iter(1..=LAST));
    let said = cluster.audit();
    assert!(said.contains(&format!("samples of {LAST} steps")), "{said}");
}

/// The daemons go on meanwhile, and the journal is one that does not know their generation.
/// The ledger follows the journal by a moment.
fn kill_coordinator_once_the_ledger_has(cluster: &mut Cluster, generation: Generation) {
    testbed::wait_for(&format!("generation {generation} in the ledger"), || {
        let text = std::fs::read(cluster.output().join(LEDGER_FILE)).ok()?;
        let written: RunLedger = serde_json::from_slice(&text).unwrap();
        let mut spans = written.ledger.spans.iter().chain(&written.begun);
        spans.any(|span| span.generation == generation).then_some(())
    });
    cluster.coordinator().kill();
}

#[test]
fn a_run_goes_on_after_its_journal_was_deleted_or_replaced_by_an_older_copy() {
    let mut cluster = held_at(5, patient());
    // Neither generation has reached a checkpoint when its journal is lost.
    let journal = cluster.output().join("state/journal.redb");
    let older = cluster.output().join("older");
    kill_coordinator_once_the_ledger_has(&mut cluster, Generation(1));
    std::fs::copy(&journal, &older).unwrap();
    std::fs::remove_file(&journal).unwrap();
    cluster.start_coordinator();
    assert_eq!(wait_held_at(&cluster, 5).generation, Generation(1));
    cluster.control.fault("b:1", 26, Fault::Die);
    cluster.control.hold(30);
    let newest = wait_held_at(&cluster, 30).generation;
    assert!(newest > Generation(1));
    kill_coordinator_once_the_ledger_has(&mut cluster, newest);
    std::fs::rename(&older, &journal).unwrap();
    cluster.start_coordinator();
    assert!(wait_held_at(&cluster, 30).generation >= newest);
    cluster.control.release();
    assert_finished(&mut cluster);
    let steps = cluster.metrics();
    assert!(steps.iter().enumerate().all(|(i, line)| line["step"] == i + 1));
    cluster.audit();
}
