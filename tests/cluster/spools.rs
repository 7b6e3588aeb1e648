//! Machines that do not share the output folder: their checkpoints travel.

use std::path::{Path, PathBuf};

use m2t_common::protocol::status::PhaseName;
use rustix::process::Signal;
use testbed::{Cluster, DiskFault, Sharing, wait_for};

use crate::{assert_finished, patient, start, wait_for_checkpoint, wait_held_at};

fn unshared() -> Cluster {
    let mut cluster = Cluster::new(patient());
    cluster.sharing = Sharing::Spool;
    cluster
}

fn children(folder: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(folder).into_iter().flatten();
    entries.flatten().map(|entry| entry.path()).collect()
}

fn spools(cluster: &Cluster) -> Vec<PathBuf> {
    let users = children(&cluster.path("spools"));
    users.iter().flat_map(|user| children(user)).collect()
}

/// Returns the checkpoints in all spools.
fn spooled(cluster: &Cluster) -> Vec<PathBuf> {
    let spools = spools(cluster);
    spools
        .iter()
        .flat_map(|spool| children(&spool.join("checkpoints")))
        .collect()
}

#[test]
fn a_stopped_run_continues_on_machines_with_empty_disks_beside_one_that_shares() {
    let mut cluster = unshared();
    cluster.control.add_ballast(3 << 20);
    cluster.control.hold(13);
    start(&mut cluster);
    wait_held_at(&cluster, 13);
    cluster.order(&["stop"]).unwrap();
    cluster.expect_exit(4);
    assert!(
        cluster
            .daemon("a")
            .output()
            .contains("sent checkpoint step-000000013: 3.1 MB")
    );
    assert_eq!(spools(&cluster), [] as [PathBuf; 0]);
    let is_listing = |file: &PathBuf| file.to_string_lossy().ends_with(".listing.gz");
    assert!(children(&cluster.output()).iter().any(is_listing));

    cluster.control.release();
    cluster.start_coordinator();
    cluster.start_daemon("b", "cpu:2");
    cluster.sharing = Sharing::Shared;
    cluster.start_daemon("a", "cpu:2");
    assert_finished(&mut cluster);
    assert!(
        cluster
            .daemon("b")
            .output()
            .contains("fetched checkpoint step-000000013: 3.1 MB")
    );
    assert!(!cluster.daemon("a").output().contains("fetched"));
}

#[test]
fn the_newest_checkpoint_waits_in_the_spool_and_the_last_holds_the_group_until_a_coordinator_is_back() {
    let mut cluster = unshared();
    cluster.control.hold(13);
    start(&mut cluster);
    wait_for_checkpoint(&cluster, 8);
    cluster.coordinator().kill();
    cluster.control.release();
    wait_for("the last checkpoint alone in the spool", || {
        matches!(&spooled(&cluster)[..], [only] if only.ends_with("step-000000060")).then_some(())
    });
    assert_eq!(
        cluster.daemon("b").children().len(),
        2,
        "the others keep the state"
    );
    cluster.start_coordinator();
    assert_finished(&mut cluster);
}

#[test]
fn the_only_copy_of_a_checkpoint_outlives_its_worker() {
    for (signal, hold, newest) in [(Signal::KILL, 45, 40), (Signal::TERM, 61, 60)] {
        let mut cluster = unshared();
        cluster.control.hold(13);
        start(&mut cluster);
        wait_for_checkpoint(&cluster, 8);
        cluster.coordinator().kill();
        cluster.control.hold(hold);
        let name = format!("step-{newest:09}");
        wait_for("the checkpoint in the spool", || {
            spooled(&cluster).into_iter().find(|path| path.ends_with(&name))
        });
        for machine in ["a", "b"] {
            cluster.daemon(machine).signal(signal);
            cluster.daemon(machine).wait();
        }

        cluster.control.release();
        cluster.start_coordinator();
        cluster.start_daemon("b", "cpu:2");
        cluster.daemon("b").wait_for_text("waiting for an assignment");
        cluster.start_daemon("a", "cpu:2");
        cluster.expect_exit(0);
        let said = cluster.coordinator().output();
        assert!(said.contains(&format!("checkpoint {name}")), "{said}");
        let metrics = cluster.metrics();
        let mut later = metrics.iter().filter(|line| line["generation"] != 1);
        assert!(later.all(|line| line["step"].as_u64() > Some(newest)), "{said}");
        cluster.audit_with_exit(0);
        assert_eq!(spooled(&cluster), [] as [PathBuf; 0]);
    }
}

#[test]
fn a_last_checkpoint_that_vanishes_from_the_spool_is_written_again() {
    let mut cluster = unshared();
    cluster.control.hold(58);
    start(&mut cluster);
    wait_for_checkpoint(&cluster, 56);
    cluster.coordinator().kill();
    cluster.control.release();
    let last = wait_for("the last checkpoint in the spool", || {
        spooled(&cluster)
            .into_iter()
            .find(|path| path.ends_with("step-000000060"))
    });
    std::fs::write(last.join("state.safetensors"), "cleaned up").unwrap();
    cluster.start_coordinator();
    assert_finished(&mut cluster);
    let said = cluster.coordinator().output();
    assert!(said.contains("is damaged") && said.contains("--spool"), "{said}");
    assert_eq!(
        cluster.metrics().last().unwrap()["generation"],
        1,
        "no step was done again"
    );
}

#[test]
fn a_stop_waits_for_a_coordinator_whose_disk_is_full() {
    let mut cluster = unshared();
    let disk = cluster.with_bad_disk();
    cluster.control.hold(13);
    start(&mut cluster);
    wait_for_checkpoint(&cluster, 8);
    wait_held_at(&cluster, 13);
    disk.fail(DiskFault::Full);
    cluster.coordinator().signal(Signal::TERM);
    cluster.wait_for("why the drain lasts", |status| {
        status.phase == PhaseName::Draining && status.reason.contains("the coordinator cannot write to")
    });
    disk.repair();
    cluster.expect_exit(4);
    assert!(
        cluster
            .output()
            .join("checkpoints/step-000000013/manifest.json")
            .is_file()
    );
}

#[test]
fn a_machine_whose_spool_takes_no_checkpoint_gets_the_state_from_a_peer() {
    let mut cluster = unshared();
    cluster.control.hold(13);
    start(&mut cluster);
    wait_held_at(&cluster, 13);
    cluster.order(&["pause"]).unwrap();
    cluster.coordinator().wait_for_text("paused at step 13");
    wait_for("empty spools", || spooled(&cluster).is_empty().then_some(()));
    // Only the first machine has written checkpoints.
    let spools = spools(&cluster);
    let mut folders = spools.iter().map(|spool| spool.join("checkpoints"));
    let first = folders.find(|folder| folder.exists()).unwrap();
    std::fs::remove_dir(&first).unwrap();
    std::fs::write(&first, "no folder").unwrap();
    cluster.control.release();
    cluster.order(&["resume"]).unwrap();
    assert_finished(&mut cluster);
    let said = cluster.coordinator().output();
    assert!(said.contains("from step 13 in memory on 4 devices"), "{said}");
}
