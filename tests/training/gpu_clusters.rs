//! Faults that only several GPUs or machines can have: dead RDMA ports, frozen neighbours, and a Fabric Manager that starts late.

use testbed::{Cluster, Cut, Process};

use crate::gpu::{Machine, SMALL, experiment};
use crate::regroup::assert_nothing_lost;

/// Starts an endless run on machines of these sizes. With this pause limit, trainers restart after two seconds of failures.
fn training(machine: &Machine, world: u32, sizes: &[(&str, &str)]) -> Cluster {
    let keys = "measured_images = 0\nfused_norms = false\npause_limit = \"10s\"\n";
    let mut cluster = machine.cluster(world, world, &(experiment("off", "steps = 100000") + keys));
    cluster.gpu_variables.push(("FAKE_GPU_NO_SYS_NICE", "1".into()));
    for (name, devices) in sizes {
        cluster.start_daemon(name, devices);
    }
    cluster.wait_for_step(1);
    cluster
}

fn trains_on_and_stops(cluster: &mut Cluster) {
    cluster.wait_for_step(cluster.metrics().len() as u64 + 2);
    cluster.order(&["stop"]).unwrap();
    cluster.expect_exit(4);
    for kind in ["steps_lost", "gpu_quarantined", "machine_set_aside"] {
        assert_eq!(cluster.events(kind), [""; 0]);
    }
}

#[test]
fn new_trainers_avoid_a_dead_rdma_port() {
    let machine = Machine::new();
    let mut cluster = training(&machine, 2, &[("a", "gpu:1"), ("b", "gpu:1")]);

    cluster.gpus("b").fail(0, "dead-port");
    cluster.coordinator().wait_for_text("all trainers restart");
    trains_on_and_stops(&mut cluster);

    assert_eq!(cluster.events("trainers_restarted").len(), 1);
    assert_eq!(cluster.events("machines_suspected"), [""; 0]);
    cluster.audit();
}

#[test]
fn a_machine_without_rdma_is_left_out_until_it_is_repaired() {
    let machine = Machine::new();
    let mut cluster = training(&machine, 2, &[("a", "gpu:1"), ("b", "gpu:1")]);

    cluster.gpus("b").fail(0, "no-rdma");
    cluster.coordinator().wait_for_text("machine b is left out");
    cluster.gpus("b").repair(0);
    cluster.order(&["readmit", "b"]).unwrap();
    cluster
        .coordinator()
        .wait_for_text("machine b trains with the others again");
    trains_on_and_stops(&mut cluster);
    cluster.audit();
}

#[test]
fn the_neighbour_of_a_frozen_trainer_keeps_its_state() {
    let machine = Machine::new();
    let mut cluster = training(&machine, 2, &[("a", "gpu:2")]);

    // From now on, the deadline of a step follows the measured ones.
    cluster.wait_for_step(6);
    cluster.gpus("a").fail(1, "freeze");
    cluster
        .daemon("a")
        .wait_for_text("killed the trainer of device 1");
    trains_on_and_stops(&mut cluster);

    assert_nothing_lost(&cluster);
    let said = cluster.daemon("a").output();
    assert!(!said.contains("killed the trainer of device 0"), "{said}");
}

#[test]
fn a_trainer_that_alone_sees_a_broken_link_ends_the_generation_for_its_neighbour() {
    let machine = Machine::new();
    let keys = "measured_images = 0\nfused_norms = false\n";
    let mut cluster = machine.cluster(2, 2, &(experiment("off", "steps = 2") + keys));
    cluster.gpu_variables.push(("FAKE_GPU_NO_SYS_NICE", "1".into()));
    cluster.gpus("a").cut(&[Cut::Receive { anchor: 0, offset: 2 }]);
    cluster.start_daemon("a", "gpu:2");
    cluster.expect_exit(0);

    let ended = cluster.events("generation_ended");
    assert!(ended[0].contains("broke, as device a:1 reports"), "{ended:?}");
    assert_eq!(cluster.events("device_failed_too"), [""; 0]);
    assert_nothing_lost(&cluster);
}

#[test]
fn train_waits_for_the_fabric_manager_and_then_uses_all_gpus() {
    let machine = Machine::new();
    let gpus = machine.gpus("a").with("FAKE_GPU_COUNT", 2).dry();
    gpus.fail(0, "no-fabric-manager");

    let options = format!("--world 2 -b 8 --set pixels=16 --set steps=1 {SMALL}");
    let mut run = Process::start("m2t train", &mut gpus.train("run", &machine.data, &options));
    run.wait_for_text("waiting for up to 5 min");
    gpus.repair(0);
    run.expect_exit(0);

    assert!(!gpus.collectives().is_empty(), "{}", run.output());
}
