//! m2t's own kernels for norms, sums and views on stand-in GPUs. They are used by default, and no bad kernel harms a run.

use crate::alone::{Alone, assert_close, measure};
use crate::fixture::{Course, Machine, SMALL, journal, options};

const NORMS_USED: &str = "fused norms are used for: evaluation (";
const NORMS_UNUSED: &str = "fused norms are not used, and libtorch computes instead";
const IMAGES_STAY: &str = "the decoded images stay in this GPU's memory";
const VIEWS_UNUSED: &str = "the loader makes the views instead";

/// Has 16 images of 48 pixels, one of which is damaged.
fn machine() -> Machine {
    let machine = Machine::with_images("--classes 2 --train-per-class 8 --val-per-class 1 --pixels 48");
    let first = |folder| {
        std::fs::read_dir(folder)
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .min()
            .unwrap()
    };
    std::fs::write(first(first(machine.data.clone())), b"\xff\xd8\xff damaged").unwrap();
    machine
}

/// Trains for two epochs with a fault, after which the log must have the `expected` words.
fn train(machine: &Machine, keys: &str, fault: &str, expected: &[&str]) -> Course {
    let mut gpus = machine.gpus(&format!("gpus-{fault}"));
    match fault {
        "no-room" => gpus = gpus.with("M2T_GPU_IMAGES_MIB", 0),
        _ => gpus.fail(0, fault),
    }

    let run = Alone::train(machine, Some(&gpus), &format!("{SMALL} steps=2 {keys}"));
    assert!(
        expected.iter().all(|words| run.said.contains(words)),
        "{fault}: {}",
        run.said
    );
    assert_eq!(
        run.said.contains(IMAGES_STAY),
        expected.contains(&IMAGES_STAY),
        "{fault}: {}",
        run.said
    );
    run.course()
}

/// It has every kind of view, of reduced images.
#[test]
fn failed_kernels_give_the_bits_of_libtorch_and_of_the_loader_and_the_log_says_why() {
    let machine = machine();
    let plain = "pixels=18 views.small=2 views.small_pixels=8 views.cutout=1 views.cutout_pixels=12 augment.windows=random \
                 images.reduce_to=16 reduction=exact16";
    let fused = &format!("{plain} run.fused_norms=true");

    let of_libtorch = train(&machine, plain, "no-room", &[]);
    let no_compiler = [
        NORMS_UNUSED,
        VIEWS_UNUSED,
        "NVRTC cannot compile them: norm_kernels.cu(1): error",
    ];
    assert_eq!(train(&machine, fused, "no-compiler", &no_compiler), of_libtorch);
    let refused = [NORMS_UNUSED, IMAGES_STAY, "cuLaunchKernel"];
    assert_eq!(train(&machine, fused, "refused:normalise", &refused), of_libtorch);

    // Each of these two has the kernels that the other lacks.
    let wrong_views = [NORMS_USED, VIEWS_UNUSED, "differ from the loader's"];
    let of_kernels = train(&machine, fused, "wrong:view_finish", &wrong_views);
    let wrong_sums = [NORMS_USED, IMAGES_STAY, "fused gradient sums are not used"];
    assert_eq!(
        train(&machine, fused, "wrong:sum_quantise", &wrong_sums),
        of_kernels
    );

    assert_close(&of_kernels, &of_libtorch, 1e-2);
    assert_ne!(of_kernels, of_libtorch, "other kernels round differently");
}

/// The images are much larger than these views, so a loader crops those that no GPU keeps.
#[test]
fn cropped_images_give_the_bits_of_resident_ones() {
    let machine = machine();
    let keys = "pixels=8 dtype=bfloat16";
    assert_eq!(
        train(&machine, keys, "no-room", &[]),
        train(&machine, keys, "", &[IMAGES_STAY])
    );
}

/// A slow kernel is right, so a deterministic run uses it.
#[test]
fn each_bad_kernel_costs_only_the_operations_that_need_it() {
    let machine = Machine::new();
    let gpus = machine.gpus("a");
    for (fault, keys, n_left) in [
        ("wrong:moments_wide", "dtype=bfloat16", 2),
        ("wrong:normalise_narrow", "", 0),
        ("wrong:gradient_sums_narrow", "", 2),
        ("wrong:input_gradient_wide", "dtype=bfloat16", 2),
        ("slow:normalise", "", 0),
        ("slow:normalise", "run.deterministic=true", 4),
    ] {
        gpus.fail(0, fault);
        let sets = options(&format!(
            "{SMALL} pixels=32 stem=imagenet run.fused_norms=true {keys}"
        ));
        let line = measure(Some(&gpus), &format!("{} --set=batch=4", sets.join(" ")));
        assert_eq!(
            line["fused_norms"].as_array().map_or(0, Vec::len),
            n_left,
            "{fault} {keys}: {line}"
        );
    }
}

#[test]
fn a_trainer_avoids_kernels_that_ended_its_predecessor_and_still_checks_a_gpu_with_resident_images() {
    let machine = machine();
    let mut cluster = machine.started(3, 3, "batch=12 steps=2 run.fused_norms=true run.verify_every=1");
    cluster.gpus("a").fail(1, "crash:view_along");
    cluster.gpus("a").fail(2, "crash:moments");
    cluster.start_daemon("a", "gpu:3");
    cluster.expect_exit(0);

    let said = cluster.daemon("a").output();
    for unused in [NORMS_UNUSED, VIEWS_UNUSED] {
        let is_explained = |line: &str| line.contains(unused) && line.contains("ended while it checked");
        assert!(
            said.contains(IMAGES_STAY) && said.lines().any(is_explained),
            "{said}"
        );
    }

    // Only the GPU without fused norms rounds differently.
    let checks = journal(&cluster).checks;
    assert_eq!(
        Vec::from_iter(checks.left_out.iter().map(ToString::to_string)),
        ["a:2"],
        "{checks:?}"
    );
    assert_eq!(checks.passed.0, 2);
}
