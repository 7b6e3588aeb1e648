//! Stand-in GPUs compute what a CPU does, and they notice a race between streams.

use testbed::assert_verified;

use crate::alone::{Alone, assert_close};
use crate::fixture::{Machine, SMALL, course, figures};

/// Each GPU adds up two ranks in the buffer that then holds the mean. Trial steps and checks borrow its memory.
#[test]
fn verified_gpus_agree_with_the_cpu_in_float64() {
    let machine = Machine::new();
    let keys = "steps=2 dtype=float64 reduction=float optimizer=lars loss_function=dino loss_options.n_prototypes=32 \
                views.small=1 views.small_pixels=8 views.cutout=1 run.verify_every=1 run.evaluate=full run.online_probe=true";
    let mut cluster = machine.started(4, 2, keys);
    cluster.start_daemon("a", "gpu:2");
    cluster.expect_exit(0);
    assert_verified(&cluster.output());

    let cpu = Alone::replay(&cluster, None);
    assert_close(&course(&cluster), &cpu.course(), 1e-9);
    assert_eq!(figures(&cluster), cpu.figures());
}

#[test]
fn an_upload_that_nothing_waits_for_is_reported_as_a_race() {
    let machine = Machine::new();
    let gpus = machine.gpus("a").with("FAKE_GPU_OMIT", "default waits for pool1");
    Alone::train(&machine, Some(&gpus), &format!("{SMALL} steps=3"));

    let races = gpus.races();
    assert!(
        races.contains("on stream default races with a copy on stream pool1"),
        "{races}"
    );
}

/// These test the stand-in, and each needs a group of its own.
mod soak {
    use super::*;

    #[test]
    fn each_missing_synchronisation_of_a_group_is_reported_as_a_race() {
        let machine = Machine::new();
        for (omitted, race) in [
            ("pool2 waits for default", "on stream pool2 races with"),
            ("driver waits for pool2", "NCCL on stream driver races with"),
            ("NCCL's end", "races with NCCL on stream driver"),
            (
                "default waits for pool2",
                "on stream default races with sum_dequantise on stream pool2",
            ),
        ] {
            // A narrower network has one bucket, and leaves the reducer's stream idle.
            let mut cluster = machine.started(2, 2, "batch=4 channels=16 run.fused_norms=true");
            cluster.gpu_variables.push(("FAKE_GPU_OMIT", omitted.to_owned()));
            cluster.start_daemon("a", "gpu:2");

            let gpus = cluster.gpus("a");
            let races = testbed::wait_for("a race", || Some(gpus.races()).filter(|races| !races.is_empty()));
            assert!(races.contains(race), "{omitted}: {races}");
        }
    }
}
