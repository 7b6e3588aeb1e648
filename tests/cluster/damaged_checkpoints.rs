//! Checkpoints that are damaged or deleted while their coordinator runs. An older one is taken, and no machine is blamed.

use std::path::Path;

use testbed::{Cluster, Sharing};

use crate::{assert_finished, patient, wait_for_checkpoint, wait_for_head, wait_held_at};

fn flip_a_bit(checkpoint: &Path) {
    let state = checkpoint.join("state.safetensors");
    let mut bytes = std::fs::read(&state).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    std::fs::write(&state, bytes).unwrap();
}

fn delete(checkpoint: &Path) {
    std::fs::remove_dir_all(checkpoint).unwrap();
}

/// Harms the newer checkpoint of a paused run that has those of steps 8 and 13.
fn finish_after(sharing: Sharing, harm: fn(&Path)) {
    let mut settings = patient();
    // One failure that counts sets the only machine aside.
    settings.experiment += "restarts = 0\n";
    let mut cluster = Cluster::new(settings);
    cluster.sharing = sharing;
    cluster.control.hold(13);
    cluster.start_coordinator();
    cluster.start_daemon("a", "cpu:4");
    wait_for_checkpoint(&cluster, 8);
    wait_held_at(&cluster, 13);
    cluster.order(&["pause"]).unwrap();
    cluster.coordinator().wait_for_text("paused at step 13");
    wait_for_head(&cluster, 13);
    harm(&cluster.output().join("checkpoints/step-000000013"));
    cluster.control.release();
    cluster.order(&["resume"]).unwrap();
    assert_finished(&mut cluster);

    let said = cluster.coordinator().output();
    assert!(said.contains("step-000000013 is damaged"), "{said}");
    assert!(said.contains("generation 3 from step 8"), "{said}");
}

#[test]
fn the_checkpoint_before_takes_the_place_of_one_that_is_damaged_or_deleted_after_its_verification() {
    finish_after(Sharing::Shared, flip_a_bit);
    finish_after(Sharing::Spool, delete);
}
