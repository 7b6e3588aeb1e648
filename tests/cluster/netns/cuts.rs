//! A machine that is cut off, in one or both directions, and reconnected.

use m2t_common::Step;

use super::{HELD, VICTIM, finish, four_machines_held, goes_on_without, n_training, takes_part_again};

#[test]
fn a_machine_that_hears_and_is_not_heard_is_left_behind_and_comes_back() {
    let Some(mut cluster) = four_machines_held("2s") else {
        return;
    };
    cluster.network().cut_one_way(VICTIM);
    let generation = goes_on_without(&cluster);
    cluster.network().heal(VICTIM);
    takes_part_again(&mut cluster, generation);
}

/// Heartbeats arrive, so nobody counts as lost, but no collective of the trainers ends.
#[test]
fn a_machine_that_reaches_only_the_coordinator_is_left_out_and_comes_back() {
    let Some(mut cluster) = four_machines_held("2s") else {
        return;
    };
    cluster.network().cut_from_peers(VICTIM);
    cluster.control.hold(HELD + 1);
    let status = cluster.wait_for("the others one step further", |status| {
        let progress = status.progress.as_ref();
        n_training(status) == 6 && progress.is_some_and(|progress| progress.step == Step(HELD + 1))
    });
    let victim = &status.machines[VICTIM];
    assert!(victim.state.starts_with("cut off: machine "), "{}", victim.state);
    cluster.network().heal(VICTIM);
    takes_part_again(&mut cluster, status.generation);
}

#[test]
fn a_machine_that_misses_the_end_of_the_run_reads_of_it_in_the_output_folder() {
    let Some(mut cluster) = four_machines_held("2s") else {
        return;
    };
    cluster.network().cut(VICTIM);
    goes_on_without(&cluster);
    finish(&mut cluster);
}
