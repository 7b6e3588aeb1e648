//! A user's loss with real trainers: placements, failures, checks, elastic slices, and the stand-in GPU.

use testbed::{Variants, assert_verified};

use crate::elastic;
use crate::gpu::Machine;
use crate::more_views::assert_failure_changes_no_bit;

/// The files of `worker/trainer/tests/clients/losses.py`.
const STORED: &str = include_str!("../../worker/trainer/tests/fixtures/losses.txt");

/// Ends in the table `[run]`.
fn experiment(name: &str, keys: &str) -> String {
    format!(
        "base = \"8x_v100_100e\"\narch = \"resnet18\"\nchannels = 8\nhidden_dim = 32\nlow_dim = 16\npixels = 32\nbatch = 16\n\
         warmup_epochs = 0\noptimizer = \"adamw\"\nlr256 = 0.01\nloss_function = {:?}\n{keys}\n[run]\nmeasured_images = 0\n",
        stored(name)
    )
}

fn stored(name: &str) -> &'static str {
    let header = format!("m2t-loss 1 {name}\n");
    let mut files = STORED.split_inclusive("\nend\n");
    files.find(|file| file.starts_with(&header)).unwrap()
}

#[test]
fn three_devices_with_a_killed_machine_end_with_the_bits_of_one() {
    for (name, keys) in Variants::asked_for().one_of([
        ("vicreg", "loss = \"function_student\""),
        ("koleo", "views.small = 1\nviews.small_pixels = 16"),
        ("koleo", "loss_sees = \"rank\""),
    ]) {
        let experiment = experiment(name, &format!("{keys}\nsteps = 12")) + "verify_every = 2\n";
        assert_failure_changes_no_bit(&Machine::new(), experiment);
    }
}

#[test]
fn elastic_slices_replay_in_one_process() {
    let experiment =
        experiment("barlow", "steps = 2") + "elastic = true\nledger = \"full\"\nverify_every = 2\n";
    elastic::assert_one_process_agrees(&elastic::on_three_devices(&Machine::new(), experiment, None));
}

#[test]
fn gpus_agree_with_the_cpu_in_float64_and_blame_nobody() {
    let machine = Machine::new();
    for name in Variants::asked_for().one_of(["koleo", "assorted", "masks"]) {
        let experiment = experiment(name, "steps = 2\ndtype = \"float64\"") + "verify_every = 1\n";
        let [cpu, gpus] = ["cpu:1", "gpu:2"].map(|devices| machine.finished(2, &experiment, devices));

        assert_verified(&gpus.output());
        assert_eq!(gpus.metrics().len(), 2);
        for (ours, theirs) in cpu.metrics().iter().zip(gpus.metrics()) {
            let error = theirs["loss"].as_f64().unwrap() / ours["loss"].as_f64().unwrap() - 1.0;
            assert!(error.abs() < 1e-6, "{name}: {error:e}");
        }
    }
}

/// The heads are so wide that the unused predictor has a bucket of gradients to itself.
#[test]
fn a_step_waits_once() {
    let machine = Machine::new();
    let gpus = machine.gpus("a").dry();
    let folder = tempfile::tempdir().unwrap();

    for name in Variants::asked_for().one_of(["vicreg", "masks", "assorted"]) {
        let file = folder.path().join(name);
        std::fs::write(&file, stored(name)).unwrap();
        let sets = format!(
            "loss_function={} arch=resnet18 channels=8 pixels=32 hidden_dim=16384 world=1 batch=8 dtype=bfloat16 \
             run.verify_every=0 run.online_probe=false",
            file.display()
        );
        let options = format!("-d gpu:1 --set {}", sets.replace(' ', " --set "));
        let counts = gpus.count_step(|| gpus.train("run", &machine.data, &options));
        assert_eq!(
            (counts.waits, counts.blocking_copies),
            (1, 0),
            "{name}: {counts:?}"
        );
    }
}
