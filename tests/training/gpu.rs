//! The real programs on stand-in GPUs: results, the cost of a step, the order of streams, and GPUs that fail.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use m2t_common::recipe::random::RandomStream;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;
use testbed::{Binaries, Cluster, ClusterSettings, FakeGpus, PATIENCE, Process, assert_verified};

use crate::course;
use crate::evaluation::{figures, pictures, pretraining};
use crate::regroup::assert_nothing_lost;

pub(crate) const SMALL: &str = "--set arch=resnet18 --set channels=8 --set hidden_dim=32 --set low_dim=16";

pub(crate) struct Machine {
    folder: TempDir,
    pub(crate) data: PathBuf,
}

impl Machine {
    pub(crate) fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        Self {
            data: pictures(&folder.path().join("data")),
            folder,
        }
    }

    pub(crate) fn gpus(&self, name: &str) -> FakeGpus {
        FakeGpus::new(self.folder.path().join(name))
    }

    pub(crate) fn cluster(&self, world: u32, n_at_start: u32, experiment: &str) -> Cluster {
        let mut cluster = Cluster::new(ClusterSettings {
            world,
            min_devices: (n_at_start < world).then_some(n_at_start),
            experiment: experiment.to_owned(),
            data: Some(self.data.clone()),
            trainer: Binaries::get().path("m2t-trainer"),
            log: None,
        });
        cluster.start_coordinator();
        cluster
    }

    pub(crate) fn finished(&self, world: u32, experiment: &str, devices: &str) -> Cluster {
        let mut cluster = self.cluster(world, 1, experiment);
        cluster.daemon_process("a", devices, &[]).expect_exit(0);
        cluster.expect_exit(0);
        cluster
    }
}

/// Stand-in GPUs are slow, so they verify no step.
pub(crate) fn experiment(evaluate: &str, settings: &str) -> String {
    pretraining(evaluate).replace("steps = 25", settings) + "verify_every = 0\n"
}

#[test]
fn float64_equals_the_cpu_and_no_bit_depends_on_the_placement() {
    let machine = Machine::new();
    let experiment = experiment("full", "steps = 3\ndtype = \"float64\"\noptimizer = \"lars\"");
    let [cpu, one, two] =
        ["cpu:1", "gpu:1", "gpu:2"].map(|devices| machine.finished(2, &experiment, devices));
    assert_eq!(course(&one), course(&two));
    assert_eq!((figures(&cpu).len(), figures(&cpu)), (8, figures(&two)));
    for (ours, theirs) in cpu.metrics().iter().zip(two.metrics()) {
        for key in ["loss", "gradient_norm"] {
            let error = theirs[key].as_f64().unwrap() / ours[key].as_f64().unwrap() - 1.0;
            assert!(error.abs() < 1e-12, "{key}: {error:e}");
        }
    }
}

/// Each GPU adds up two ranks in the buffer that then holds the mean. Trial steps and checks borrow its memory.
#[test]
fn checks_leave_the_state_and_the_mean_gradient_as_they_were() {
    let machine = Machine::new();
    let [plain, verified] = ["verify_every = 0", "verify_every = 1"].map(|key| {
        let experiment = experiment("off", "steps = 1\nreduction = 'float'").replace("verify_every = 0", key);
        machine.finished(
            4,
            &(experiment + "measured_images = 0\nfused_norms = false\n"),
            "gpu:2",
        )
    });

    assert_verified(&verified.output());
    assert_eq!(course(&verified), course(&plain));
}

/// An epoch has one step, and a measurement takes far more than a fiftieth of that.
#[test]
fn short_epochs_lose_only_the_checkpoints_and_measurements_that_nobody_asked_for() {
    let mut machine = Machine::new();
    let few = machine.folder.path().join("few");
    testbed::copy_photographs(
        "--classes 2 --train-per-class 4 --val-per-class 1 --pixels 16",
        &few,
    );
    machine.data = few.join("train");

    let [rationed, asked] = ["keep_every = 10", "measure_every = 2"].map(|key| {
        let experiment = experiment("off", "steps = 24").replace("batch = 16", "batch = 8");
        let keys = format!("{key}\nfused_norms = false\non_collapse = 'warn'\n");
        machine.finished(2, &(experiment + &keys), "gpu:2")
    });
    let measured = |cluster: &Cluster| -> Vec<u64> {
        let lines = cluster.metrics().into_iter();
        let lines = lines.filter(|line| line["measures"]["effective_rank"].is_f64());
        lines.map(|line| line["step"].as_u64().unwrap()).collect()
    };

    let steps = measured(&rationed);
    assert!(
        steps.len() < 12 && [1, 10, 20, 24].iter().all(|step| steps.contains(step)),
        "{steps:?}"
    );
    let saved = rationed.events("checkpoint_complete");
    assert!(saved.len() < 18, "{saved:?}");
    for step in ["01", "10", "20", "24"] {
        assert!(
            saved.concat().contains(&format!("step-0000000{step}")),
            "{saved:?}"
        );
    }

    assert_eq!(measured(&asked), Vec::from_iter((2..=24).step_by(2)));
    assert_eq!(course(&rationed), course(&asked));
}

/// After five steps, the deadline is the short one. Only then does the encoder make its first backward pass.
#[test]
fn a_first_backward_pass_of_mobilenet_in_float16_may_outlast_the_deadline_of_a_step() {
    let machine = Machine::new();
    let experiment = "arch = \"mobilenet_v3_small\"\nhidden_dim = 32\nlow_dim = 16\npixels = 32\nbatch = 4\nsteps = 8\n\
                      warmup_epochs = 0\nfrozen_steps = 6\ndtype = \"float16\"\ninitial_loss_scale = 16\n\
                      [run]\nheartbeat_timeout = \"1s\"\nevaluate = \"off\"\nmeasured_images = 0\n";
    let mut cluster = machine.cluster(1, 1, experiment);
    cluster.gpus("a").fail(0, "long-search");

    let mut daemon = cluster.daemon_process("a", "gpu:1", &[]);
    daemon.wait_for_text("fused norms are used for: evaluation");
    cluster.wait_for_step(6);

    // The deadline is ten times the longest step, and at least 10 s. A trainer reports its progress every 3 s.
    let seconds = |line: &Value| 4.0 / line["images_per_second"].as_f64().unwrap();
    let longest = cluster.metrics().iter().map(seconds).fold(1.0, f64::max);
    std::thread::sleep(Duration::from_secs_f64(10.0 * longest + 7.0));
    assert_eq!(cluster.metrics().len(), 6);

    cluster.gpus("a").repair(0);
    daemon.expect_exit(0);
    cluster.expect_exit(0);

    let metrics = cluster.metrics();
    assert!(
        metrics
            .iter()
            .all(|line| line["generation"] == 1 && line["loss"].is_f64()),
        "{metrics:?}"
    );
}

/// The stand-in tells the time between two events only if the host has waited for both anyway.
#[test]
fn cpus_and_gpus_tell_how_long_they_wait_for_their_peers() {
    let machine = Machine::new();
    for devices in ["cpu:2", "gpu:2"] {
        let mut cluster = machine.cluster(2, 2, &experiment("full", "steps = 100000"));
        let mut daemon = cluster.daemon_process("a", devices, &[]);
        cluster.wait_for_step(2);
        let status = cluster.wait_for_devices(2);
        for device in &status.machines[0].devices {
            let times = device.times.unwrap();
            assert!(
                !times.compute.is_zero() && !times.peers.is_zero(),
                "{devices}: {times:?}"
            );
            let waits_for_gpu = times.gpu_wait.is_some_and(|wait| !wait.is_zero());
            assert_eq!(waits_for_gpu, devices == "gpu:2", "{times:?}");
        }
        cluster.order(&["stop"]).unwrap();
        daemon.expect_exit(4);
        cluster.expect_exit(4);
    }
}

#[test]
fn each_missing_synchronisation_is_reported_as_a_race() {
    let machine = Machine::new();
    for (omitted, race) in [
        (
            "default waits for pool1",
            "on stream default races with a copy on stream pool1",
        ),
        ("pool2 waits for default", "on stream pool2 races with"),
        ("driver waits for pool2", "NCCL on stream driver races with"),
        ("NCCL's end", "races with NCCL on stream driver"),
        (
            "default waits for pool2",
            "on stream default races with sum_dequantise on stream pool2",
        ),
    ] {
        let gpus = machine.gpus(omitted);
        // A narrower network has one bucket, and leaves the reducer's stream idle.
        let options = format!("-d gpu:2 --world 2 -b 4 --set pixels=16 {SMALL} --set channels=16");
        let _run = Process::start(
            "m2t train",
            gpus.train("run", &machine.data, &options)
                .env("FAKE_GPU_OMIT", omitted),
        );
        let deadline = Instant::now() + PATIENCE;
        while gpus.races().is_empty() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(20));
        }
        assert!(gpus.races().contains(race), "{omitted}: {}", gpus.races());
    }
}

#[test]
fn a_batch_that_does_not_fit_is_refused_with_one_that_does() {
    let machine = Machine::new();
    let train = |batch: &str, code| {
        let options = format!("-d gpu:1 --world 1 -b {batch} --set pixels=128 --set steps=1 {SMALL}");
        let mut command = machine.gpus("a").dry().train(batch, &machine.data, &options);
        let mut run = Process::start("m2t train", command.env("FAKE_GPU_MIB", "150"));
        run.expect_exit(code);
        run.output()
    };
    let said = train("128", 2);
    assert!(
        said.contains("ran out of memory with 128 images per rank"),
        "{said}"
    );
    assert!(
        !said.contains("frame #") && !said.contains("internal error"),
        "{said}"
    );
    let (_, advice) = said.split_once("lower the batch to ").unwrap();
    train(advice.split(',').next().unwrap(), 0);
}

#[test]
fn a_busy_gpu_is_awaited_and_a_lost_one_goes_into_quarantine_alone() {
    let machine = Machine::new();
    let mut cluster = machine.cluster(2, 1, &(experiment("off", "steps = 100000") + "restarts = 1\n"));
    let gpus = cluster.gpus("a");
    gpus.fail(1, "busy");
    cluster.start_daemon("a", "gpu:2");
    cluster
        .daemon("a")
        .wait_for_text("is not free; waiting up to 20s");
    gpus.repair(1);
    cluster.wait_for_devices(2);
    gpus.fail(1, "lost");
    cluster
        .coordinator()
        .wait_for_text("Stand-in GPU (GPU-00000000-0000-0000-0000-000000000001) failed");
    cluster.coordinator().wait_for_text("GPU a:1 is in quarantine");
    let status = cluster.wait_for_devices(1);
    assert!(
        status.machines[0]
            .state
            .starts_with("training; GPU 1 is in quarantine"),
        "{status:?}"
    );
    gpus.repair(1);
    cluster.m2t(&["readmit", "a"]).expect_exit(0);
    cluster.wait_for_devices(2);
    cluster.m2t(&["stop"]).expect_exit(0);
    cluster.expect_exit(4);
    assert_nothing_lost(&cluster);
}

/// The gate tries one seed, and `cargo xtask test --gpu` ten.
#[test]
fn kills_drains_and_failing_gpus_leave_no_trace_in_the_bits() {
    let machine = Machine::new();
    let experiment = experiment("off", "steps = 16");
    let calm = course(&machine.finished(8, &experiment, "gpu:1"));
    let n_seeds = if std::env::var_os("M2T_TEST_GPU").is_some() {
        10
    } else {
        1
    };
    for (seed, fault) in (0..n_seeds).zip(["lost", "ecc", "launch", "lost", "hang"].iter().cycle()) {
        let mut random = RandomStream::new("faults of GPUs", &[seed]);
        let mut cluster = machine.cluster(8, 8, &experiment);
        cluster.start_daemon("a", "gpu:4");
        cluster.start_daemon("b", "gpu:4");
        cluster.wait_for_devices(8);
        cluster.wait_for_step(1 + random.below(2));
        let victim = cluster.daemon("b").children()[random.below(4) as usize];
        kill_process(Pid::from_raw(victim).unwrap(), Signal::KILL).unwrap();
        cluster.wait_for_step(3 + random.below(2));
        cluster.gpus("a").fail(random.below(4), fault);
        cluster.wait_for_step(6 + random.below(2));
        cluster.daemon("b").signal(Signal::TERM);
        cluster.daemon("b").wait();
        cluster.forget_daemon("b");
        cluster.expect_exit(0);
        let said = cluster.coordinator().output();
        assert!(*fault == "hang" || said.contains("Stand-in GPU (GPU-"), "{said}");
        assert_nothing_lost(&cluster);
        assert_eq!(course(&cluster), calm, "seed {seed}");
    }
}
