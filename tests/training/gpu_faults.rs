//! GPUs that are busy, fail, get lost or cannot connect. The run continues, with the bits of one healthy GPU.

use crate::alone::Alone;
use crate::fixture::{ENDLESS, Machine, assert_nothing_lost, course, stop, train_on};

const SECOND: &str = "Stand-in GPU (GPU-00000000-0000-0000-0000-000000000001) failed";
const GIVES_WAY: &str = "gives up its resident images; the loader decodes them";

/// The student is its own target, so only measurements compute without gradients.
#[test]
fn a_gpu_that_is_busy_short_of_memory_failing_and_lost_changes_no_bit() {
    let machine = Machine::new();
    let keys = format!(
        "{ENDLESS} channels=4 stem=imagenet loss=infonce_student optimizer=muon lr256=0.02 reduction=exact16 dtype=float16 \
         initial_loss_scale=16777216 run.restarts=1 run.measured_images=16 run.measure_every=2"
    );
    let mut cluster = machine.started(2, 1, &keys);
    let gpus = cluster.gpus("a");
    gpus.fail(1, "busy");
    cluster.start_daemon("a", "gpu:2");
    cluster
        .daemon("a")
        .wait_for_text("is not free; waiting up to 20s");
    gpus.repair(1);
    cluster.wait_for_devices(2);

    // The stand-in tells the time between two events only if the host has waited for both anyway.
    let status = cluster.wait_for("the times of both GPUs", |status| {
        let mut times = status.machines[0].devices.iter().map(|device| device.times);
        times.all(|times| times.is_some_and(|times| !times.peers.is_zero() && times.gpu_wait.is_some()))
    });
    assert_eq!(status.machines[0].network.as_ref().unwrap().name, "Socket");

    // Images give way to a step and to a measurement, and no trainer restarts for that.
    let trainers = cluster.daemon("a").children();
    for (gpu, fault) in [(1, "no-memory-once"), (0, "no-memory-in-inference")] {
        gpus.fail(gpu, fault);
        let gives_way = |line: &str| line.starts_with(&format!("[device {gpu}]")) && line.contains(GIVES_WAY);
        cluster
            .daemon("a")
            .wait_for_line(fault, |line| gives_way(line).then_some(()));
        train_on(&cluster, 1);
    }
    assert_eq!(cluster.daemon("a").children(), trainers);

    gpus.fail(1, "ecc");
    cluster.coordinator().wait_for_text(&format!(
        "{SECOND}: CUDA error: uncorrectable ECC error encountered"
    ));
    gpus.fail(1, "lost");
    cluster.wait_for("the quarantine", |status| {
        status.machines[0]
            .state
            .starts_with("training; GPU 1 is in quarantine")
    });

    gpus.repair(1);
    cluster.order(&["readmit", "a"]).unwrap();
    cluster.wait_for_devices(2);
    stop(&mut cluster);

    assert_nothing_lost(&cluster);
    assert_eq!(
        course(&cluster),
        Alone::replay(&cluster, Some(&machine.gpus("calm"))).course()
    );

    let mut scale = 16_777_216.0;
    for line in cluster.metrics() {
        scale /= 2f64.powf(line["repeats"].as_f64().unwrap());
        assert_eq!(line["loss_scale"], scale, "{line}");
    }
    assert!(scale < 1e6, "{scale}");
}

#[test]
fn gpus_that_cannot_form_a_group_go_into_quarantine() {
    let machine = Machine::new();
    let mut cluster = machine.started(4, 3, "steps=2 run.restarts=0");
    cluster.gpus("a").fail(2, "no-peer-access");
    cluster.gpus("a").fail(3, "no-nvml");
    cluster.start_daemon("a", "gpu:4");
    cluster.expect_exit(0);

    let said = cluster.coordinator().output();
    for words in [
        "GPU a:3 is in quarantine",
        "NCCL cannot form a group even of this GPU alone",
        "device a:2 failed to connect 3 times in a row",
        "NCCL_P2P_DISABLE=1",
    ] {
        assert!(said.contains(words), "{words}: {said}");
    }
}

mod soak {
    use m2t_common::recipe::random::RandomStream;
    use rustix::process::Signal;

    use super::*;

    #[test]
    fn kills_drains_and_failing_gpus_at_random_steps_change_no_bit() {
        let machine = Machine::new();
        for (seed, fault) in (0..).zip(["lost", "ecc", "launch", "hang"]) {
            let mut random = RandomStream::new("faults of GPUs", &[seed]);
            let mut cluster = machine.started(8, 8, ENDLESS);
            cluster.start_daemon("a", "gpu:4");
            cluster.start_daemon("b", "gpu:4");
            cluster.wait_for_step(1 + random.below(2));

            testbed::signal(
                cluster.daemon("b").children()[random.below(4) as usize],
                Signal::KILL,
            );
            train_on(&cluster, 2 + random.below(2));
            cluster.gpus("a").fail(random.below(4), fault);
            train_on(&cluster, 3 + random.below(2));
            cluster.daemon("b").signal(Signal::TERM);
            cluster.daemon("b").wait();
            cluster.forget_daemon("b");
            stop(&mut cluster);

            assert_nothing_lost(&cluster);
            let calm = Alone::replay(&cluster, Some(&machine.gpus("calm")));
            assert_eq!(course(&cluster), calm.course(), "{fault}");
        }
    }
}
