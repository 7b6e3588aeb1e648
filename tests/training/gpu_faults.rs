//! GPUs that cannot connect, that libtorch was not built for, whose convolutions fail, or whose results differ.

use std::process::Command;

use m2t_common::protocol::status::PhaseName;
use m2t_common::records::journal::JournalState;
use m2t_run_files::journal::{JOURNAL, read_whole};
use testbed::{Binaries, Cut, Process, Variants};

use crate::course;
use crate::evaluation::pictures;
use crate::gpu::{Machine, SMALL, experiment};

/// Trains on four GPUs of which the last has a lasting fault, and returns what the coordinator said.
fn goes_on_without_the_last(fault: &str) -> String {
    let machine = Machine::new();
    let experiment = experiment("off", "steps = 2") + "restarts = 1\n";
    let mut cluster = machine.cluster(4, 4, &experiment);
    cluster.gpus("a").fail(3, fault);
    cluster.start_daemon("a", "gpu:4");
    cluster.expect_exit(0);
    assert_eq!(
        course(&cluster),
        course(&machine.finished(4, &experiment, "gpu:1"))
    );
    cluster.coordinator().output()
}

#[test]
fn a_gpu_that_cannot_form_a_group_alone_never_joins_one() {
    let said = goes_on_without_the_last("no-nvml");
    assert!(
        said.contains("GPU a:3 is in quarantine") && said.contains("of this GPU alone"),
        "{said}"
    );
    assert!(!said.contains("generation 2"), "{said}");
}

#[test]
fn a_gpu_that_alone_fails_to_connect_three_times_goes_into_quarantine() {
    let said = goes_on_without_the_last("no-peer-access");
    let line = said
        .lines()
        .find(|line| line.contains("is in quarantine"))
        .unwrap();
    assert!(
        line.contains("device a:3 failed to connect 3 times in a row"),
        "{line}"
    );
    assert!(line.contains("NCCL_P2P_DISABLE=1"), "{line}");
}

#[test]
fn a_stop_request_ends_a_run_that_cannot_form_a_group() {
    let machine = Machine::new();
    let mut cluster = machine.cluster(2, 2, &experiment("off", "steps = 2"));
    for gpu in 0..2 {
        cluster.gpus("a").fail(gpu, "no-peer-access");
    }
    cluster.start_daemon("a", "gpu:2");
    let status = cluster.wait_for("a second failed generation", |status| {
        status.generation.0 >= 2 && status.phase == PhaseName::Regrouping
    });
    assert_eq!(status.machines[0].network.as_ref().unwrap().name, "Socket");
    assert!(
        cluster
            .m2t(&["status"])
            .output()
            .contains("NCCL uses TCP between machines")
    );
    cluster.m2t(&["stop"]).expect_exit(0);
    cluster.expect_exit(4);
}

/// The third GPU's machine has its own copy of the data, whose images have the right sizes and other contents.
#[test]
fn gpus_agree_by_their_bits_and_none_is_blamed_for_its_copy_of_the_data() {
    let machine = Machine::new();
    let folder = tempfile::tempdir().unwrap();
    let copy = pictures(folder.path());
    for class in std::fs::read_dir(&copy).unwrap() {
        for image in std::fs::read_dir(class.unwrap().path()).unwrap() {
            let path = image.unwrap().path();
            let mut bytes = std::fs::read(&path).unwrap();
            let quantisation = bytes
                .windows(2)
                .position(|marker| marker == [0xff, 0xdb])
                .unwrap();
            bytes[quantisation + 5] = 200;
            std::fs::write(path, bytes).unwrap();
        }
    }

    for key in Variants::asked_for().one_of(["", "deterministic = true"]) {
        let experiment =
            experiment("off", "steps = 1").replace("verify_every = 0", key) + "measured_images = 0\n";
        let mut cluster = machine.cluster(4, 3, &experiment);
        cluster.start_daemon("a", "gpu:2");
        let _other = cluster.daemon_process("b", "gpu:1", &["--data", copy.to_str().unwrap()]);
        cluster.expect_exit(0);

        let named = cluster.events("data_differs");
        assert!(named[0].contains(".jpg on machines a, b differ"), "{named:?}");

        let journal = JournalState::of(&read_whole(&cluster.output().join("state").join(JOURNAL)).unwrap());
        assert_eq!(journal.checks.rulings.len(), named.len());
        assert_eq!(
            Vec::from_iter(journal.checks.left_out.iter().map(ToString::to_string)),
            ["b:0"]
        );
    }
}

#[test]
fn other_bits_after_a_failed_allocation_leave_a_gpu_unchecked_and_not_faulty() {
    let machine = Machine::new();
    let experiment = experiment("off", "steps = 2").replace("verify_every = 0", "verify_every = 1");
    let mut cluster = machine.cluster(4, 4, &(experiment + "measured_images = 0\nfused_norms = false\n"));
    cluster.gpus("a").fail(1, "other-plan");
    cluster.gpus("a").fail(2, "other-bits");
    cluster.start_daemon("a", "gpu:4");
    cluster.expect_exit(0);

    let said = cluster.coordinator().output();
    let journal = JournalState::of(&read_whole(&cluster.output().join("state").join(JOURNAL)).unwrap());
    let unchecked = Vec::from_iter(journal.checks.left_out.iter().map(ToString::to_string));
    assert_eq!(unchecked, ["a:1"], "{said}");

    let quarantines = Vec::from_iter(said.lines().filter(|line| line.contains("quarantine")));
    assert!(quarantines.iter().any(|line| line.contains("a:2")), "{said}");
    assert!(!quarantines.iter().any(|line| line.contains("a:1")), "{said}");
}

#[test]
fn a_gpu_without_memory_for_an_inquiry_answers_for_its_first_result() {
    let machine = Machine::new();
    let experiment = experiment("off", "steps = 2").replace("verify_every = 0", "verify_every = 1");
    let mut cluster = machine.cluster(4, 4, &(experiment + "measured_images = 0\nfused_norms = false\n"));
    cluster.gpus("a").fail(2, "other-bits-and-no-memory");
    cluster.start_daemon("a", "gpu:4");
    cluster
        .daemon("a")
        .wait_for_text("has no memory to verify step 1");
    cluster.expect_exit(0);

    let said = cluster.coordinator().output();
    let is_blamed = |line: &str| line.contains("quarantine") && line.contains("a:2");
    assert!(said.lines().any(is_blamed), "{said}");
}

/// Three GPUs compute slices of five or six images, and their trial steps have four.
#[test]
fn a_plan_that_was_replaced_for_a_large_slice_is_still_excused_after_a_regroup() {
    let machine = Machine::new();
    let experiment = experiment("off", "steps = 100000").replace("verify_every = 0", "verify_every = 1");
    let mut cluster = machine.cluster(
        4,
        3,
        &(experiment + "measured_images = 0\nfused_norms = false\nelastic = true\n"),
    );
    cluster.gpus("a").fail(1, "other-plan-if-large");
    cluster.start_daemon("a", "gpu:3");
    cluster.daemon("a").wait_for_text("this GPU trains unchecked");

    cluster.order(&["pause"]).unwrap();
    cluster.wait_for("a pause", |status| status.phase == PhaseName::Paused);
    cluster.order(&["resume"]).unwrap();
    cluster.wait_for_step(cluster.metrics().len() as u64 + 2);
    cluster.order(&["stop"]).unwrap();
    cluster.expect_exit(4);

    let said = cluster.coordinator().output();
    assert!(!said.contains("quarantine"), "{said}");
}

#[test]
fn an_ecc_error_reaches_the_status_with_the_name_of_its_gpu() {
    let machine = Machine::new();
    let mut cluster = machine.cluster(
        2,
        2,
        &(experiment("off", "steps = 100000") + "measured_images = 0\n"),
    );
    cluster.start_daemon("a", "gpu:2");
    cluster.wait_for_step(1);
    cluster.gpus("a").fail(1, "ecc");
    cluster.wait_for("a regroup", |status| status.generation.0 > 1);

    let status = cluster.m2t(&["status", "--json"]).output();
    let reason = "Stand-in GPU (GPU-00000000-0000-0000-0000-000000000001) failed: CUDA error: uncorrectable ECC error encountered";
    assert!(status.contains(reason), "{status}");
    cluster.order(&["stop"]).unwrap();
    cluster.expect_exit(4);
}

#[test]
fn a_regroup_keeps_the_network_plugin_and_frees_memory_for_nccl() {
    let machine = Machine::new();
    let gpus = machine.gpus("a");
    gpus.fail(0, "no-mlx5");
    gpus.fail(1, "full-cache");
    gpus.cut(&[Cut::Send {
        anchor: 0,
        offset: 20,
    }]);

    let log = tempfile::NamedTempFile::new().unwrap();
    let options = format!(
        "-d gpu:2 --world 2 -b 8 --set pixels=16 --set steps=3 --set run.measured_images=0 --set run.fused_norms=false {SMALL}"
    );
    let mut command = gpus.train("run", &machine.data, &options);
    command
        .env("NCCL_NET_PLUGIN", "ofi")
        .env("NCCL_DEBUG_FILE", log.path());
    Process::start("m2t train", &mut command).expect_exit(0);

    // Each trainer forms a group alone, and two with the other.
    let log = std::fs::read_to_string(log.path()).unwrap();
    let networks = Vec::from_iter(log.lines().filter_map(|line| line.rsplit(' ').next()));
    assert_eq!(networks, ["ofi"; 6]);
}

#[test]
fn the_doctor_reports_the_network_of_the_groups_that_train() {
    let machine = Machine::new();
    let said = doctor(machine.gpus("a").m2t("").env("NCCL_NET_PLUGIN", "ofi"));
    assert!(said.contains("NCCL uses the network ofi"), "{said}");
}

fn doctor(command: &mut Command) -> String {
    Process::start("m2t doctor", command.args(["doctor", "--devices", "gpu:2"])).output()
}

#[test]
fn a_gpu_without_kernels_is_refused_with_the_build_to_install() {
    let machine = Machine::new();
    let gpus = machine.gpus("a");
    let program = |name| {
        let mut command = gpus.command(&Binaries::get().path(name));
        // A V100.
        command.env("FAKE_GPU_CAPABILITY", "70");
        command
    };
    assert!(doctor(&mut program("m2t")).contains("NCCL uses TCP between machines"));
    gpus.fail(0, "no-kernels");
    // A worker that was not told its devices must not fall back to the CPU without a word.
    for devices in [&["--devices", "gpu:2"][..], &[]] {
        let mut command = program("m2t-worker");
        let mut worker = Process::start(
            "m2t-worker",
            command.args(["--coordinator", "127.0.0.1:1"]).args(devices),
        );
        worker.expect_exit(2);
        let said = worker.output();
        assert!(
            said.contains("no kernels for GPU 0") && said.contains("cu126") == cfg!(target_arch = "x86_64"),
            "{said}"
        );
    }
    assert!(doctor(&mut program("m2t")).contains("cu126"));
}

#[test]
fn a_missing_engine_counts_as_memory_only_if_a_smaller_batch_works() {
    let machine = Machine::new();
    let train = |fault: &str, code| {
        let gpus = machine.gpus(fault);
        gpus.fail(0, fault);
        let options = format!("-d gpu:1 --world 1 -b 16 --set pixels=16 --set run.restarts=0 {SMALL}");
        let mut run = Process::start("m2t train", &mut gpus.train("run", &machine.data, &options));
        run.expect_exit(code);
        run.output()
    };
    let said = train("no-workspace", 2);
    assert!(
        said.contains("ran out of memory with 16 images per rank; 4 would fit"),
        "{said}"
    );
    let said = train("no-engine", 3);
    assert!(
        said.contains("not for lack of memory") && !said.contains("ran out of memory"),
        "{said}"
    );
}

#[test]
fn a_lack_of_memory_on_a_mig_instance_is_refused_with_a_batch_that_fits() {
    let machine = Machine::new();
    let gpus = machine.gpus("a").dry().with("FAKE_GPU_MIB", 150);
    gpus.fail(0, "mig");

    let options = format!("-d gpu:1 --world 1 -b 128 --set pixels=128 --set steps=1 {SMALL}");
    let mut run = Process::start("m2t train", &mut gpus.train("run", &machine.data, &options));
    run.expect_exit(2);
    let said = run.output();
    assert!(
        said.contains("ran out of memory with 128 images") && said.contains("would fit"),
        "{said}"
    );
}

#[test]
fn a_variable_admits_a_gpu_whose_memory_is_in_use() {
    let machine = Machine::new();
    let gpus = machine.gpus("a");
    gpus.fail(0, "busy");
    let train = |limit: &str| {
        let options = format!("-d gpu:1 --world 1 -b 4 --set pixels=16 --set steps=1 {SMALL}");
        let mut command = gpus.train(limit, &machine.data, &options);
        Process::start("m2t train", command.env("M2T_GPU_MAX_USED_MIB", limit))
    };
    train("16384").expect_exit(0);
    let mut refused = train("much");
    refused.expect_exit(2);
    assert!(refused.output().contains("M2T_GPU_MAX_USED_MIB is \"much\""));
}
