//! Output folders that are full, failing, read-only or slow. No machine is lost, no step is done twice, and everything
//! is written in the end.

use m2t_common::protocol::status::{PhaseName, Status};
use testbed::fake::Fault;
use testbed::{Cluster, ClusterSettings, DiskFault};

use crate::{assert_finished, on_at_least, start, wait_held_at, with_timeout};

/// Returns a run that waits after step 13, with an output folder that can fail.
fn held(settings: ClusterSettings) -> (Cluster, testbed::BadDisk) {
    let mut cluster = Cluster::new(settings);
    let disk = cluster.with_bad_disk();
    cluster.control.hold(13);
    start(&mut cluster);
    wait_held_at(&cluster, 13);
    (cluster, disk)
}

/// Checks that every later generation continued at the last step of the one before.
fn assert_no_step_undone(cluster: &Cluster) {
    let events = std::fs::read_to_string(cluster.output().join("events.jsonl")).unwrap();
    let formed = events
        .lines()
        .filter(|line| line.contains("\"generation_formed\""))
        .skip(1);
    for line in formed {
        assert!(line.contains("in memory"), "{line}\n{events}");
    }
    assert!(!events.contains("machine_lost"), "{events}");
}

fn waits_for_the_disk(status: &Status, problem: &str) -> bool {
    status.reason.contains("waits for the disk") && status.reason.contains(problem)
}

/// A trainer dies while nothing can be written. The others keep the state until there is room.
fn survives(fault: DiskFault, problem: &str) {
    let (mut cluster, disk) = held(on_at_least(1));
    disk.fail(fault);
    cluster.control.fault("b:1", 21, Fault::Die);
    cluster.control.release();
    cluster.wait_for("the next generation waiting for the disk", |status| {
        waits_for_the_disk(status, problem) && status.phase != PhaseName::Training
    });
    disk.repair();
    assert_finished(&mut cluster);
    assert_no_step_undone(&cluster);
}

#[test]
fn a_disk_that_takes_nothing_and_a_dead_trainer_cost_no_step() {
    survives(DiskFault::Full, "No space left on device");
    survives(DiskFault::Failing, "Input/output error");
    survives(DiskFault::ReadOnly, "Read-only file system");
}

#[test]
fn training_goes_on_while_the_disk_is_full_and_the_end_waits_for_room() {
    let (mut cluster, disk) = held(on_at_least(4));
    disk.fail(DiskFault::Full);
    cluster.control.release();
    let status = cluster.wait_for("all steps done and the disk full", |status| {
        let progress = status.progress.as_ref();
        waits_for_the_disk(status, "make room there")
            && progress.is_some_and(|progress| progress.step.0 == progress.total_steps)
    });
    assert_eq!(status.phase, PhaseName::Draining, "{}", status.reason);
    disk.repair();
    assert_finished(&mut cluster);
    assert_no_step_undone(&cluster);
}

#[test]
fn an_fsync_that_outlasts_the_heartbeat_timeout_loses_no_machine() {
    let (mut cluster, disk) = held(ClusterSettings {
        min_devices: Some(1),
        ..with_timeout("8s")
    });
    disk.fail(DiskFault::Slow(10_000));
    cluster.control.fault("b:1", 14, Fault::Die);
    cluster.control.hold(15);
    cluster.wait_for("a generation that waits for the journal", |status| {
        status.generation.0 == 2
    });

    // An fsync that has begun takes all its time.
    disk.repair();
    cluster.control.release();
    assert_finished(&mut cluster);
    assert_no_step_undone(&cluster);
}

#[test]
fn a_folder_that_is_moved_is_awaited_and_files_that_are_removed_are_written_again() {
    let (mut cluster, _) = held(on_at_least(4));
    let (output, away) = (cluster.output(), cluster.path("away"));
    std::fs::rename(&output, &away).unwrap();
    cluster.control.hold(15);
    cluster.wait_for("the missing folder", |status| {
        waits_for_the_disk(status, "create the folder again")
    });

    let other = cluster.path("other");
    std::fs::create_dir(&other).unwrap();
    std::fs::write(other.join(".probe"), "of another run").unwrap();
    std::fs::rename(&other, &output).unwrap();
    cluster.wait_for("the other run", |status| {
        waits_for_the_disk(status, "another run has taken its place")
    });
    assert_eq!(std::fs::read_dir(&output).unwrap().count(), 1);
    std::fs::rename(&output, &other).unwrap();

    for name in ["metrics.jsonl", "events.jsonl", "recipe.json", ".probe"] {
        std::fs::remove_file(away.join(name)).unwrap();
    }
    std::fs::write(away.join("metrics.jsonl"), "").unwrap();
    std::fs::rename(&away, &output).unwrap();
    cluster.control.release();
    assert_finished(&mut cluster);
    assert_no_step_undone(&cluster);
}
