//! Faults that only several GPUs or machines can have: dead RDMA ports, and neighbours whose abort has to wait.

use testbed::{Cluster, Cut};

use crate::fixture::{ENDLESS, Machine, assert_nothing_lost, stop, train_on};

/// Returns an endless run of two ranks, in which NCCL's abort waits for the other GPUs of its machine.
fn cluster(machine: &Machine, keys: &str) -> Cluster {
    let mut cluster = machine.started(
        2,
        2,
        &format!("{ENDLESS} channels=4 stem=imagenet batch=4 {keys}"),
    );
    cluster.gpu_variables.push(("FAKE_GPU_NO_SYS_NICE", "1".into()));
    cluster
}

fn stop_without_a_loss(cluster: &mut Cluster) {
    stop(cluster);
    for kind in ["steps_lost", "gpu_quarantined", "machine_set_aside"] {
        assert_eq!(cluster.events(kind), [""; 0]);
    }
    cluster.audit();
}

/// With this pause limit, trainers restart after twelve seconds of failures.
fn on_two_machines(machine: &Machine) -> Cluster {
    let mut cluster = cluster(machine, "run.pause_limit=60s");
    cluster.start_daemon("a", "gpu:1");
    cluster.start_daemon("b", "gpu:1");
    cluster.wait_for_step(1);
    cluster
}

#[test]
fn new_trainers_avoid_a_dead_rdma_port() {
    let machine = Machine::new();
    let mut cluster = on_two_machines(&machine);

    cluster.gpus("b").fail(0, "dead-port");
    cluster.coordinator().wait_for_text("all trainers restart");
    stop_without_a_loss(&mut cluster);

    assert_eq!(cluster.events("trainers_restarted").len(), 1);
    assert_eq!(cluster.events("machines_suspected"), [""; 0]);
}

#[test]
fn a_gpu_that_lacks_the_memory_for_a_rank_that_it_took_over_keeps_its_state() {
    let machine = Machine::new();
    let mut cluster = cluster(&machine, "run.checkpoint_every=0");
    cluster.gpu_variables.push(("M2T_GPU_IMAGES_MIB", "0".into()));
    cluster.start_daemon("a", "gpu:1");
    cluster.start_daemon("b", "gpu:1");
    cluster.wait_for_step(1);

    cluster.order(&["drain", "b"]).unwrap();
    cluster.wait_for_devices(1);
    train_on(&cluster, 1);
    let trainers = cluster.daemon("a").children();

    cluster.gpus("a").fail(0, "no-memory-once");
    cluster
        .coordinator()
        .wait_for_text("2 slices do not fit into this GPU's memory");
    train_on(&cluster, 1);
    assert_eq!(cluster.daemon("a").children(), trainers);
    stop_without_a_loss(&mut cluster);
}

#[test]
fn a_trainer_keeps_its_state_if_only_its_neighbour_sees_a_broken_link_or_freezes() {
    let machine = Machine::new();
    let mut cluster = cluster(&machine, "");
    cluster.gpus("a").cut(&[Cut::Receive { anchor: 0, offset: 2 }]);
    cluster.start_daemon("a", "gpu:2");

    // From now on, the deadline of a step follows the measured ones.
    cluster.wait_for_step(6);
    let ended = cluster.events("generation_ended");
    assert!(ended[0].contains("broke, as device a:1 reports"), "{ended:?}");
    assert_eq!(cluster.events("device_failed_too"), [""; 0]);

    cluster.gpus("a").fail(1, "freeze");
    cluster
        .daemon("a")
        .wait_for_text("killed the trainer of device 1");
    stop_without_a_loss(&mut cluster);

    assert_nothing_lost(&cluster);
    let said = cluster.daemon("a").output();
    assert!(!said.contains("killed the trainer of device 0"), "{said}");
}

/// The search waits for several rounds of failures.
mod soak {
    use super::*;

    #[test]
    fn a_machine_without_rdma_is_left_out_until_it_is_repaired() {
        let machine = Machine::new();
        let mut cluster = on_two_machines(&machine);

        cluster.gpus("b").fail(0, "no-rdma");
        cluster.coordinator().wait_for_text("machine b is left out");
        cluster.gpus("b").repair(0);
        cluster.order(&["readmit", "b"]).unwrap();
        cluster
            .coordinator()
            .wait_for_text("machine b trains with the others again");
        stop_without_a_loss(&mut cluster);
    }
}
