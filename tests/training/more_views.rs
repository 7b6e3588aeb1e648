//! Small and cutout views with real trainers: placements, failures, checks, and the stand-in GPU.

use m2t_common::recipe::gpu_memory::{ALLOWANCE, GpuStep};
use m2t_common::recipe::resolve::{RecipeSource, resolve};
use rustix::process::Signal;
use testbed::{Binaries, Cluster, ClusterSettings, Variants, assert_verified};

use crate::gpu::Machine;
use crate::regroup::assert_nothing_lost;
use crate::{course, elastic};

const RESNET: &str = "arch = \"resnet18\"\nchannels = 8\n";
const CONVNEXT: &str = "arch = \"convnext_atto\"\ndrop_path = 0.5\nprojector_layers = 3\n";
const VIT: &str = "arch = \"vit_tiny\"\ndrop_path = 0.5\ndrop_tokens = [0.8, 0.2]\n";

/// Ends in the table `[run]`.
fn experiment(keys: &str) -> String {
    format!(
        "base = \"mulan_resnet50\"\nhidden_dim = 32\nlow_dim = 16\npixels = 48\nbatch = 16\nwarmup_epochs = 0\n{keys}\n\
         [views]\nsmall_pixels = 32\n[run]\nmeasured_images = 0\n"
    )
}

#[test]
fn three_devices_with_a_killed_machine_end_with_the_bits_of_one() {
    let machine = Machine::new();
    for keys in Variants::asked_for().one_of([
        RESNET.to_owned(),
        format!("{RESNET}loss = \"infonce_student\"\naugment_on = \"device\""),
        format!("{VIT}loss = \"infonce_student\""),
    ]) {
        let experiment = experiment(&format!("{keys}\nsteps = 12")) + "verify_every = 2\n";
        assert_failure_changes_no_bit(&machine, experiment);
    }
}

pub(crate) fn assert_failure_changes_no_bit(machine: &Machine, experiment: String) {
    let calm = machine.finished(4, &experiment, "cpu:1");

    let mut cluster = Cluster::new(ClusterSettings {
        world: 4,
        min_devices: None,
        experiment,
        data: Some(machine.data.clone()),
        trainer: Binaries::get().path("m2t-trainer"),
        log: None,
    });
    cluster.coordinator_options = vec!["--start-devices=3".to_owned()];
    cluster.start_coordinator();
    cluster.start_daemon("a", "cpu:2");
    cluster.start_daemon("b", "cpu:1");
    cluster.wait_for_step(3);
    cluster.daemon("b").signal(Signal::KILL);
    cluster.daemon("b").wait();
    cluster.forget_daemon("b");
    cluster.expect_exit(0);

    assert_nothing_lost(&cluster);
    assert_verified(&cluster.output());
    assert_eq!(course(&cluster), course(&calm));
}

#[test]
fn elastic_slices_with_stochastic_depth_replay_in_one_process() {
    let machine = Machine::new();
    let experiment = experiment(&format!("{CONVNEXT}steps = 2\noptimizer = 'muon'\nlr256 = 0.02"))
        + "elastic = true\nledger = \"full\"\nverify_every = 2\n";
    elastic::assert_one_process_agrees(&elastic::on_three_devices(&machine, experiment, None));
}

#[test]
fn gpus_agree_with_the_cpu_in_float64_and_blame_nobody() {
    let machine = Machine::new();
    for network in Variants::asked_for().one_of([RESNET, VIT]) {
        let keys =
            format!("{network}steps = 2\ndtype = \"float64\"\nweight_decay = 0.1\naugment_on = \"device\"");
        let experiment = experiment(&keys) + "verify_every = 1\n";
        let [cpu, gpus] = ["cpu:1", "gpu:2"].map(|devices| machine.finished(2, &experiment, devices));

        assert_verified(&gpus.output());
        assert_eq!(gpus.metrics().len(), 2);
        for (ours, theirs) in cpu.metrics().iter().zip(gpus.metrics()) {
            for key in ["loss", "gradient_norm"] {
                let error = theirs[key].as_f64().unwrap() / ours[key].as_f64().unwrap() - 1.0;
                assert!(error.abs() < 1e-9, "{key}: {error:e}");
            }
        }
    }
}

/// The heads are so wide that a bucket of gradients has only predictors that the last backward pass does not reach.
#[test]
fn a_step_waits_once_and_needs_no_more_memory_than_estimated() {
    let machine = Machine::new();
    let gpus = machine.gpus("a").dry();

    // The estimate for a ViT is generous with any number of views.
    for (sets, most_percent) in Variants::asked_for().one_of([
        ("arch=resnet18 hidden_dim=8192", 150),
        ("arch=resnet18 loss=infonce_student", 150),
        (
            "arch=vit_tiny drop_path=0.2 drop_tokens=[0.02,0.02] hidden_dim=8192",
            170,
        ),
    ]) {
        let sets = format!(
            "{sets} views.small=2 views.cutout=1 world=1 batch=32 run.verify_every=0 run.online_probe=false"
        );
        let options = format!("-d gpu:1 --set {}", sets.replace(' ', " --set "));
        let counts = gpus.count_step(|| gpus.train("run", &machine.data, &options));
        assert_eq!(
            (counts.waits, counts.blocking_copies),
            (1, 0),
            "{sets}: {counts:?}"
        );

        let sets = Vec::from_iter(sets.split(' ').map(str::to_owned));
        let recipe = resolve(RecipeSource::Preset("8x_v100_100e"), &sets, None).unwrap();
        let estimate = (GpuStep::of(&recipe).bytes(32) - ALLOWANCE) as i64;
        let peak = counts.peak_allocated;
        assert!(
            (peak..peak * most_percent / 100).contains(&estimate),
            "{sets:?}: {estimate} for {counts:?}"
        );
    }
}
