//! Machines with a private file system each: nothing but the network joins them to the coordinator.

use std::time::Duration;

use testbed::{Cluster, Sharing, wait_for};

use super::{HELD, finish, four_machines, is_held, n_training, start};

/// The machine that hosts rank 0, and so writes the checkpoints.
const WRITER: usize = 0;

fn cluster() -> Option<Cluster> {
    let mut cluster = four_machines("5s")?;
    cluster.sharing = Sharing::PrivateDisk;
    cluster.control.add_ballast(8 << 20);
    Some(cluster)
}

fn start_all(cluster: &mut Cluster) {
    cluster.start_coordinator();
    (0..4).for_each(|i| start(cluster, i));
}

fn hold_with_a_checkpoint(cluster: &mut Cluster) {
    cluster.control.hold(HELD);
    start_all(cluster);
    cluster.wait_for("all machines at the held step, and a checkpoint", |status| {
        is_held(status) && n_training(status) == 8 && status.checkpoint.is_some()
    });
}

/// The machines' disks end with their processes.
fn kill_everything(cluster: &mut Cluster) {
    cluster.coordinator().kill();
    for i in 0..4 {
        cluster.network().kill_all(i);
        cluster.network().heal(i);
    }
}

#[test]
fn a_run_survives_the_death_of_its_writer_in_a_transfer_and_then_of_everything() {
    let Some(mut cluster) = cluster() else { return };
    hold_with_a_checkpoint(&mut cluster);
    // The transfer takes many round trips.
    cluster.network().delay(Duration::from_millis(100));
    cluster.control.hold(17);
    let draft = cluster
        .output()
        .join("checkpoints/.incoming.tmp/state.safetensors");
    wait_for("a part of the checkpoint", || {
        draft.metadata().ok().filter(|file| file.len() > 0)
    });
    cluster.network().kill_all(WRITER);
    cluster.network().delay(Duration::ZERO);
    assert!(!cluster.output().join("checkpoints/step-000000016").exists());

    cluster.control.hold(22);
    cluster.wait_for("the others' checkpoint", |status| {
        n_training(status) == 6
            && status
                .checkpoint
                .as_ref()
                .is_some_and(|newest| newest.step.0 == 20)
    });
    assert_eq!(cluster.metrics()[15]["generation"], 1, "step 16 was done again");

    kill_everything(&mut cluster);
    start_all(&mut cluster);
    finish(&mut cluster);
    let said = cluster.daemon("m1").output();
    assert!(
        said.contains("does not share") && said.contains("fetched checkpoint step-000000020"),
        "{said}"
    );
}
