//! Losses with state, on the whole batch: placements, failures, checks, new runs from old ones, and the stand-in GPU.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use m2t_common::recipe::gpu_memory::{ALLOWANCE, GpuStep};
use m2t_common::recipe::resolve::{RecipeSource, resolve};
use safetensors::SafeTensors;
use testbed::{Binaries, Cluster, ClusterSettings, Process, Sharing, Variants, assert_verified};

use crate::evaluation::pretraining;
use crate::gpu::Machine;
use crate::regroup::assert_nothing_lost;
use crate::survival::assert_whole_state_returns;
use crate::verification::n_verified_without_alarm;
use crate::{course, elastic};

const DINO: &str =
    "loss_function = \"dino\"\nloss_options.n_prototypes = 32\nviews.small = 1\nviews.small_pixels = 8\n";

/// A prediction must find its target among those of the batch and of a queue. `atan` affects only the loss, and `tanh` only the next
/// queue. The first queue follows the text.
const QUEUE: &str = "m2t-loss 2 queue\nstored 0 40 16\nbuffer keys %0 40 16\nforward\n\
    predictions\ntargets\nviews\nstate 0\nselect %0 0 0\nselect %1 0 1\ncat 0 %5 %3\npermute %6 1 0\nmatmul %4 %7\natan %8\n\
    log_softmax %9 1\ndiagonal %10 0 0 1\nmean %11 0\nneg %12\nslice %6 0 0 40 1\ntanh %14\n\
    term contrast %13\nupdate 0 %15\nend\n";

/// Writes the file of [`QUEUE`], and returns the key that names it.
fn queue(machine: &Machine) -> String {
    let file = machine.data.with_file_name("queue.loss");
    let numbers = (0..40 * 16u16).flat_map(|i| f32::from(i).sin().to_le_bytes());
    fs::write(&file, Vec::from_iter(QUEUE.bytes().chain(numbers))).unwrap();
    format!("loss_function = {:?}\n", file.to_str().unwrap())
}

/// Ends in the table `[run]`.
fn experiment(loss: &str, keys: &str) -> String {
    let keys = format!("{loss}optimizer = \"adamw\"\nlr256 = 0.02\ncpu_kernels = \"m2t2\"\n{keys}");
    pretraining("off").replace("steps = 25", &keys) + "measured_images = 0\n"
}

fn checkpoint(run: &Path, step: u64) -> PathBuf {
    run.join(format!("checkpoints/step-{step:09}"))
}

/// Runs `m2t train` beside a cluster, and returns its output folder.
fn train(beside: &Cluster, name: &str, options: &str) -> PathBuf {
    let mut command = beside.program("m2t");
    command.current_dir(beside.path(""));
    command
        .args(["train", "--listen", "127.0.0.1:0", "-o", name])
        .args(options.split(' '));
    Process::start("m2t train", &mut command).expect_exit(0);
    beside.path(name)
}

/// Returns the bytes of the loss's parameters and buffers in a checkpoint.
fn loss_state(cluster: &Cluster, checkpoint: &Path) -> BTreeMap<String, Vec<u8>> {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("all.safetensors");
    let [from, to] = [checkpoint, &file].map(|path| path.to_str().unwrap());
    cluster.trainer_output(&["export", from, "--what", "all", "--to", to]);

    let bytes = fs::read(file).unwrap();
    let tensors = SafeTensors::deserialize(&bytes).unwrap().tensors().into_iter();
    let of_loss = tensors.filter(|(name, _)| name.starts_with("student.loss."));
    of_loss
        .map(|(name, tensor)| (name, tensor.data().to_vec()))
        .collect()
}

#[test]
fn dino_ends_with_one_digest_after_a_killed_machine_a_resume_and_a_branch() {
    assert_one_digest(&Machine::new(), DINO, Sharing::Shared);
}

#[test]
fn a_stored_queue_ends_with_one_digest_on_machines_with_a_spool() {
    let machine = Machine::new();
    assert_one_digest(&machine, &queue(&machine), Sharing::Spool);
}

fn assert_one_digest(machine: &Machine, loss: &str, sharing: Sharing) {
    let experiment =
        experiment(loss, "steps = 18") + "verify_every = 2\ncheckpoint_every = 3\nkeep_checkpoints = 9\n";
    let calm = machine.finished(4, &experiment, "cpu:1");
    assert_whole_state_returns(&calm);

    // The machine that returns hosts rank 0, and gets the state from a peer.
    let mut troubled = machine.cluster(4, 3, &experiment);
    troubled.sharing = sharing;
    troubled.start_daemon("a", "cpu:1");
    troubled.start_daemon("b", "cpu:2");
    troubled.wait_for_step(2);
    troubled.daemon("a").kill();
    troubled.start_daemon("a", "cpu:1");
    troubled.wait_for_step(troubled.metrics().len() as u64 + 3);

    troubled.order(&["stop"]).unwrap();
    troubled.expect_exit(4);
    assert_nothing_lost(&troubled);

    troubled.settings.min_devices = Some(1);
    troubled.start_coordinator();
    troubled.start_daemon("a", "cpu:1");
    troubled.forget_daemon("b");
    troubled.expect_exit(0);

    assert!(n_verified_without_alarm(&mut troubled) > 0);
    assert_eq!(course(&troubled), course(&calm));

    let branch = train(
        &calm,
        "branch",
        "-d cpu:1 --init output/checkpoints/step-000000015#branch",
    );
    assert_eq!(
        calm.trainer_output(&["digest", branch.to_str().unwrap()]),
        course(&calm).0
    );
}

#[test]
fn elastic_slices_replay_in_one_process() {
    let experiment = experiment(DINO, "steps = 3") + "elastic = true\nledger = \"full\"\nverify_every = 1\n";
    elastic::assert_one_process_agrees(&elastic::on_three_devices(&Machine::new(), experiment, None));
}

/// The faulty device hosts rank 0, so all others would take its queue.
#[test]
fn a_device_that_corrupts_the_loss_or_its_state_is_caught_before_the_commit() {
    let machine = Machine::new();
    let experiment = experiment(&queue(&machine), "steps = 6") + "verify_every = 1\n";
    let calm = course(&machine.finished(2, &experiment, "cpu:1"));

    for operator in Variants::asked_for().one_of(["tanh", "atan"]) {
        let mut cluster = Cluster::new(ClusterSettings {
            world: 2,
            min_devices: None,
            experiment: experiment.clone(),
            data: Some(machine.data.clone()),
            trainer: Binaries::get().path("m2t-trainer"),
            log: None,
        });
        cluster.coordinator_options = vec!["--start-devices=2".to_owned()];
        cluster.start_coordinator();
        let faulty = faulty_trainer(&cluster, operator);
        let _faulty = cluster.daemon_process("a", "cpu:1", &["--trainer", faulty.to_str().unwrap()]);
        let _sound = cluster.daemon_process("b", "cpu:1", &[]);
        cluster.expect_exit(0);

        let named = cluster.events("device_faulty").concat();
        assert!(
            named.contains("first in the loss") && named.contains("device a:0 computes wrongly"),
            "{operator}: {named}"
        );
        assert_nothing_lost(&cluster);
        assert_eq!(course(&cluster), calm, "{operator}");
    }
}

/// Returns a trainer in which this operator of libtorch goes wrong after a few steps.
fn faulty_trainer(cluster: &Cluster, operator: &str) -> PathBuf {
    let [library, script] = ["faulty.so", "faulty-trainer"].map(|name| cluster.path(name));
    let source = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/training/whole_batch/faulty_operator.cpp"
    );
    let symbol = format!(
        "-DSYMBOL=\"_ZN2at4_ops{}{operator}4callERKNS_6TensorE\"",
        operator.len()
    );
    let mut compile = Command::new("cc");
    compile
        .args([
            "-shared",
            "-fPIC",
            "-fno-exceptions",
            &symbol,
            source,
            "-ldl",
            "-o",
        ])
        .arg(&library);
    Process::start("cc", &mut compile).expect_exit(0);

    let trainer = cluster.settings.trainer.display();
    fs::write(
        &script,
        format!(
            "#!/bin/sh\nLD_PRELOAD='{}' exec '{trainer}' \"$@\"\n",
            library.display()
        ),
    )
    .unwrap();
    fs::set_permissions(&script, Permissions::from_mode(0o755)).unwrap();
    script
}

#[test]
fn a_continued_run_keeps_the_state_of_its_loss_and_pretrained_weights_get_a_new_one() {
    let machine = Machine::new();
    let keys = "steps = 2\nloss_options.teacher_momentum = 1";
    let first = machine.finished(2, &experiment(DINO, keys), "cpu:1");
    let of_dino = |run: &Path, step| {
        let mut state = loss_state(&first, &checkpoint(run, step));
        ["prototypes", "teacher_prototypes", "centre"]
            .map(|name| state.remove(&format!("student.loss.dino.{name}")).unwrap())
    };
    let trained = of_dino(&first.output(), 2);

    // Without a learning rate, a step changes only the centre.
    let usual = format!(
        "-d cpu:1 -b 16 --data {} --set=steps=1 --set=lr256=0 --set=warmup_epochs=0 --set=run.evaluate=off --set=run.measured_images=0",
        machine.data.display()
    );
    let continued = train(&first, "continued", &format!("{usual} --init output#continue"));
    assert!(of_dino(&continued, 0) == trained);
    assert!(of_dino(&continued, 1)[..2] == trained[..2]);
    let fixed = format!("{usual} --init output#continue --set=loss_options.centre_momentum=1");
    assert!(of_dino(&train(&first, "fixed", &fixed), 1) == trained);

    let options =
        "--init output --loss dino --set=loss_options.n_prototypes=32 --set=hidden_dim=32 --set=low_dim=16";
    let [student, teacher, _] = of_dino(&train(&first, "fresh", &format!("{usual} {options}")), 1);
    assert!(student == teacher && student != trained[0] && student.iter().any(|byte| *byte != 0));
}

#[test]
fn gpus_agree_with_the_cpu_in_float64_and_blame_nobody() {
    let machine = Machine::new();
    for loss in Variants::asked_for().one_of([DINO.to_owned(), queue(&machine)]) {
        let experiment = experiment(&loss, "steps = 2\ndtype = \"float64\"") + "verify_every = 1\n";
        let [cpu, mut gpus] = ["cpu:1", "gpu:2"].map(|devices| machine.finished(4, &experiment, devices));

        assert_verified(&gpus.output());
        assert_eq!(n_verified_without_alarm(&mut gpus), 2);
        for (ours, theirs) in cpu.metrics().iter().zip(gpus.metrics()) {
            for key in ["loss", "gradient_norm"] {
                let error = theirs[key].as_f64().unwrap() / ours[key].as_f64().unwrap() - 1.0;
                assert!(error.abs() < 1e-6, "{key}: {error:e}");
            }
        }
    }
}

#[test]
fn a_step_reads_back_once_and_further_ranks_need_no_memory_for_activations() {
    let machine = Machine::new();
    let gpus = machine.gpus("a").dry();

    for name in Variants::asked_for().one_of([
        "dino",
        "swav",
        "lejepa",
        "moco_v3",
        "simclr",
        "vicreg",
        "barlow_twins",
    ]) {
        let sets = |world: u32| {
            format!(
                "loss_function={name} arch=resnet18 channels=32 hidden_dim=32 low_dim=16 world={world} batch={} reduction=float \
                 run.verify_every=0 run.online_probe=false run.fused_norms=false run.evaluate=off run.measured_images=0",
                world * 16
            )
        };
        let options = |world| format!("-d gpu:1 --set {}", sets(world).replace(' ', " --set "));

        let four = gpus.count_step(|| gpus.train("run", &machine.data, &options(4)));
        assert_eq!(
            (four.host_reads, four.blocking_copies),
            (1, 0),
            "{name}: {four:?}"
        );

        let one = gpus.count(gpus.train(name, &machine.data, &options(1)).arg("--set=steps=2"));
        assert!(
            four.peak_allocated < one.peak_allocated * 3 / 2,
            "{name}: {one:?} {four:?}"
        );

        let sets = Vec::from_iter(sets(1).split(' ').map(str::to_owned));
        let recipe = resolve(RecipeSource::Preset("8x_v100_100e"), &sets, None).unwrap();
        let estimate = (GpuStep::of(&recipe).bytes(16) - ALLOWANCE) as i64;
        assert!(one.peak_allocated < estimate, "{name}: {estimate} for {one:?}");
    }
}
