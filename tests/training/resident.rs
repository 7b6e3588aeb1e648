//! Images that stay in the memory of stand-in GPUs: runs keep the bits of the loader's views, whatever happens to the images.

use std::path::Path;

use rustix::process::Signal;
use testbed::{FakeGpus, Process, assert_verified, copy_photographs};

use crate::course;
use crate::gpu::{Machine, SMALL, experiment};
use crate::regroup::assert_nothing_lost;

const ROOM: &str = "M2T_GPU_IMAGES_MIB";
const STAY: &str = "the decoded images stay in this GPU's memory";
const UNUSED: &str = "the loader makes the views instead";
const GIVES_WAY: &str = "gives up its resident images; the loader decodes them";
/// Libtorch's norms are faster on the stand-in.
const QUICK: &str = "--set run.fused_norms=false --set run.measured_images=0 --set run.evaluate=off --set run.online_probe=false";

/// Returns a machine with 24 images of 48 pixels, one of which is damaged.
fn with_few_images() -> Machine {
    let mut machine = Machine::new();
    let folder = machine.data.parent().unwrap().with_file_name("few");
    copy_photographs(
        "--classes 2 --train-per-class 12 --val-per-class 1 --pixels 48",
        &folder,
    );
    machine.data = folder.join("train");

    let first = |folder: &Path| {
        std::fs::read_dir(folder)
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .min()
            .unwrap()
    };
    std::fs::write(first(&first(&machine.data)), b"\xff\xd8\xff damaged").unwrap();
    machine
}

/// Returns what the run said, and the digest of its state.
fn train(gpus: &FakeGpus, data: &Path, options: &str) -> (String, String) {
    let mut run = Process::start(
        "m2t train",
        &mut gpus.train("run", data, &format!("{SMALL} {QUICK} {options}")),
    );
    run.expect_exit(0);
    assert_eq!(gpus.races(), "");

    let digest = gpus.m2t("checkpoint digest outputs/run").output().unwrap();
    assert!(digest.status.success());
    (run.output(), String::from_utf8(digest.stdout).unwrap())
}

/// Two epochs, with every kind of view of damaged and reduced images.
#[test]
fn resident_passing_and_cropped_images_and_failed_kernels_give_the_loaders_bits() {
    let machine = with_few_images();
    let data = machine.data.clone();

    let five = "--set pixels=18 --set views.small=2 --set views.small_pixels=8 --set views.cutout=1 --set views.cutout_pixels=12 \
                --set augment.windows=random --set images.reduce_to=16 --set dtype=bfloat16";
    // The images are much larger than these views, so a loader crops those that no GPU keeps.
    let tiny = "--set pixels=8 --set augment_on=device";
    for (name, views, faults) in [
        (
            "five",
            five,
            [
                ("no-compiler", "NVRTC cannot compile"),
                ("wrong:view_finish", "differ from the loader's"),
            ],
        ),
        (
            "tiny",
            tiny,
            [
                ("refused:view_crop", "cuLaunchKernel"),
                ("crash:view_along", "ended while it checked"),
            ],
        ),
    ] {
        let options = format!("-d gpu:1 --world 1 -b 12 --set steps=4 {views}");
        let (said, resident) = train(&machine.gpus(name), &data, &options);
        assert!(said.contains(STAY) && !said.contains(UNUSED), "{said}");

        let (said, passing) = train(
            &machine.gpus(&format!("{name}-full")).with(ROOM, 0),
            &data,
            &options,
        );
        assert!(!said.contains(STAY) && !said.contains(UNUSED), "{said}");
        assert_eq!(passing, resident, "{name}");

        for (fault, why) in faults {
            let gpus = machine.gpus(fault);
            gpus.fail(0, fault);
            let (said, loaded) = train(&gpus, &data, &options);
            assert!(said.contains(UNUSED) && said.contains(why), "{fault}: {said}");
            assert_eq!(loaded, resident, "{fault}");
        }
    }
}

#[test]
fn a_step_on_resident_images_uploads_only_rows_and_launches_three_kernels_per_size() {
    let machine = Machine::new();
    let gpus = machine.gpus("a").dry();

    // An epoch has three steps, and leaves out no image.
    let count = |gpus: &FakeGpus, n_steps: u32| {
        let options = format!(
            "-d gpu:1 --world 1 -b 80 --set pixels=32 --set views.small=4 --set views.small_pixels=16 --set steps={n_steps} \
             {SMALL} {QUICK}"
        );
        let counts = gpus.count(&mut gpus.train("run", &machine.data, &options));
        std::fs::remove_dir_all(gpus.output("run")).unwrap();
        counts
    };
    let resident = count(&gpus, 5).since(count(&gpus, 4));
    let rows = 80 * 6 * 64;
    assert!(
        (rows..rows + 4_000).contains(&resident.bytes_to_device),
        "{resident:?}"
    );
    assert_eq!((resident.waits, resident.blocking_copies), (1, 0));

    // The loader's views need two launches each, to be normalised.
    gpus.fail(0, "no-compiler");
    let loaded = count(&gpus, 5).since(count(&gpus, 4));
    assert_eq!(resident.kernels - 2 * 3, loaded.kernels - 6 * 2);
    assert!(
        loaded.bytes_to_device > 80 * 3 * (2 * 32 * 32 + 4 * 16 * 16),
        "{loaded:?}"
    );
}

#[test]
fn a_gpu_with_resident_images_and_one_with_the_loaders_views_verify_each_other() {
    let machine = with_few_images();
    let gpus = machine.gpus("a");
    gpus.fail(1, "no-compiler");

    let options = "-d gpu:2 --world 2 -b 12 --set steps=4 --set pixels=16 --set dtype=bfloat16 --set run.verify_every=1";
    let (said, _) = train(&gpus, &machine.data, options);
    assert!(said.contains(STAY) && said.contains(UNUSED), "{said}");
    assert_verified(&gpus.output("run"));
}

#[test]
fn resident_images_survive_a_killed_worker_and_give_way_to_a_step() {
    let machine = with_few_images();
    let experiment =
        experiment("off", "steps = 12") + "measured_images = 0\nfused_norms = false\nledger = \"full\"\n";
    let calm = course(&machine.finished(2, &experiment, "gpu:1"));

    let mut cluster = machine.cluster(2, 1, &experiment);
    cluster.start_daemon("a", "gpu:1");
    cluster.start_daemon("b", "gpu:1");
    cluster.wait_for_step(3);
    cluster.daemon("b").signal(Signal::KILL);
    cluster.forget_daemon("b");
    cluster.wait_for_step(6);
    cluster.gpus("a").fail(0, "no-memory-once");
    cluster.expect_exit(0);

    let said = cluster.daemon("a").output();
    assert_eq!(
        [STAY, GIVES_WAY].map(|text| said.matches(text).count()),
        [1, 1],
        "{said}"
    );
    assert_eq!(course(&cluster), calm);
    assert_nothing_lost(&cluster);
}

/// The student is its own target, so only the measures compute without gradients.
#[test]
fn resident_images_give_way_to_a_measurement_without_a_restart() {
    let machine = with_few_images();
    let experiment = experiment("off", "steps = 8\nloss = \"infonce_student\"")
        + "measured_images = 24\nkeep_every = 1\nfused_norms = false\n";

    let mut cluster = machine.cluster(1, 1, &experiment);
    cluster.start_daemon("a", "gpu:1");
    cluster.wait_for_step(2);
    cluster.gpus("a").fail(0, "no-memory-in-inference");
    cluster.expect_exit(0);

    let said = cluster.daemon("a").output();
    assert!(said.contains(GIVES_WAY) && !said.contains("restarting"), "{said}");
    assert_eq!(
        course(&cluster).0,
        course(&machine.finished(1, &experiment, "gpu:1")).0
    );
}
