//! What steps and evaluations ask of a GPU: waits, launches and memory. The stand-in's dry mode counts them.

use std::process::Command;

use m2t_common::recipe::gpu_memory::{ALLOWANCE, GpuStep};
use m2t_common::recipe::resolve::{RecipeSource, resolve};
use testbed::{Binaries, FakeGpus, GpuCounts, Process, PublishedCard, Variants, assert_verified, synthesise};

use crate::gpu::{Machine, SMALL};

/// A narrow ResNet-50. `cargo xtask bench gpu-counts` counts the full width.
const NARROW: &str = "-b 8 --set pixels=32 --set channels=8 --set hidden_dim=32 --set run.verify_every=0 --set run.online_probe=false";
const ONE_GPU: &str = "-d gpu:1 --world 2";

/// Fails if a step waits more than once, or launches a tenth more or less than `n_launches`.
pub(crate) fn assert_lean(counts: GpuCounts, n_launches: i64, what: &str) {
    assert_eq!(
        (counts.waits, counts.blocking_copies),
        (1, 0),
        "{what}: {counts:?}"
    );
    assert!(
        (counts.kernels - n_launches).abs() < n_launches / 10,
        "{what}: {counts:?}"
    );
}

#[test]
fn a_step_reads_back_once_and_copies_only_its_images() {
    let machine = Machine::new();
    let gpus = machine.gpus("a").dry();

    for (sets, n_launches) in Variants::asked_for().one_of([
        ("-d gpu:2 --world 2 --set optimizer=lars", 1_330),
        (
            "-d gpu:1 --world 1 --set dtype=float16 --set initial_loss_scale=1",
            1_330,
        ),
        (
            "-d gpu:1 --world 1 --set loss=infonce_student --set optimizer=adamw --set dtype=bfloat16",
            540,
        ),
        (
            "-d gpu:2 --world 2 --set loss=infonce_student --set optimizer=muon --set dtype=bfloat16",
            520,
        ),
        (
            "-d gpu:1 --world 1 --set loss=infonce --set encoder_statistics=fixed",
            1_100,
        ),
    ]) {
        let counts = gpus.count_step(|| gpus.train("run", &machine.data, &format!("{NARROW} {sets}")));
        assert_lean(counts, n_launches, sets);

        let n_images = if sets.contains("gpu:2") { 4 } else { 8 };
        // The first epoch uploads each image, and a row for each view.
        let n_bytes = n_images * (3 * 16 * 16 + 2 * 64);
        assert_eq!(counts.host_reads, 1, "{sets}");
        assert!(
            (n_bytes..n_bytes + 12_000).contains(&counts.bytes_to_device),
            "{sets}: {counts:?}"
        );
    }
}

#[test]
fn the_online_probe_adds_at_most_thirty_launches_and_no_wait() {
    let machine = Machine::new();
    let gpus = machine.gpus("a").dry();
    let [without, with] = [false, true].map(|has_probe| {
        let options =
            format!("{NARROW} -d gpu:2 --world 2 --set arch=resnet18 --set run.online_probe={has_probe}");
        gpus.count_step(|| gpus.train("run", &machine.data, &options))
    });

    eprintln!("{without:?}\n{with:?}");
    assert!(
        (10..=30).contains(&(with.kernels - without.kernels)),
        "{without:?} {with:?}"
    );
    assert_eq!((with.waits, with.blocking_copies), (1, 0), "{with:?}");
}

#[test]
fn distillation_and_linear_evaluation_wait_once_per_step() {
    let machine = Machine::new();
    let source = machine.gpus("source");
    source.count(&mut source.train(
        "run",
        &machine.data,
        &format!("-d cpu:1 --world 1 --set steps=1 {NARROW}"),
    ));
    let run = source.output("run/checkpoints/step-000000001");
    let gpus = machine.gpus("a").dry();

    let options = format!("{NARROW} {ONE_GPU} --distill {}", run.display());
    let distil = || {
        let mut command = gpus.train("run", &machine.data, &options);
        command.env("M2T_CACHE_SIZE", "0");
        command
    };
    assert_lean(gpus.count_step(distil), 1_000, "distillation");

    for cache in Variants::asked_for().one_of(["", "--cache-features 1"]) {
        let options = format!("-b 8 {ONE_GPU} --set run.verify_every=0 {cache}");
        assert_lean(gpus.count_step(|| gpus.evaluate(&run, &options)), 315, &options);
    }
}

#[test]
fn memory_of_a_published_card_suffices_for_a_verified_step_and_the_linear_evaluation() {
    let folder = tempfile::tempdir().unwrap();

    // The others have the same cards. `cargo xtask bench gpu-counts` counts all.
    for card in Variants::asked_for().one_of([PublishedCard::ALL[0], PublishedCard::ALL[2]]) {
        let [step, linear] = card.count(&folder.path().join(card.preset));
        let estimate = (card.estimate() - ALLOWANCE) as i64;

        let peak = step.peak_allocated;
        assert!(
            (peak..peak * 5 / 4).contains(&estimate),
            "{card:?}: {estimate} for {step:?}"
        );
        assert!(linear.peak_allocated < peak, "{card:?}: {linear:?}");
    }
}

/// The heads have 25 MiB of parameters. A deterministic GPU keeps a gradient for each of its eight ranks, and their mean.
#[test]
fn further_ranks_need_memory_for_their_gradients_only_on_a_deterministic_gpu() {
    let machine = Machine::new();
    let gpus = machine.gpus("a").dry();
    let usual = format!(
        "-d gpu:1 --set pixels=16 --set steps=1 {SMALL} --set hidden_dim=1024 --set low_dim=2048 \
         --set reduction=exact32 --set run.fused_norms=false --set run.measured_images=0 --set run.evaluate=off"
    );

    let [one, eight, deterministic] = [
        ("one", "--world 1 -b 2"),
        ("eight", "--world 8 -b 16"),
        ("deterministic", "--world 8 -b 16 --set run.deterministic=true"),
    ]
    .map(|(run, options)| {
        let counts = gpus.count(&mut gpus.train(run, &machine.data, &format!("{usual} {options}")));
        counts.peak_allocated >> 20
    });

    // Seven further gradients take 175 MiB. By the timing of threads, any peak may include 24 MiB of temporary tensors.
    assert!(eight < one + 36, "{one} and {eight} MiB");
    assert!(deterministic > one + 136, "{one} and {deterministic} MiB");
}

/// A copy of the parameters has 21 MiB. By the timing of threads, a peak varies by 6 MiB.
#[test]
fn trial_step_checks_and_matched_statistics_need_no_more_memory_than_a_step() {
    let machine = Machine::new();
    let gpus = machine.gpus("a").dry();
    let usual = "-d gpu:2 --world 2 -b 8 --set steps=1 --set arch=vit_tiny --set pixels=64 --set hidden_dim=32 --set optimizer=adamw \
                 --set frozen_share=0 --set run.fused_norms=false --set run.measured_images=0 --set run.evaluate=off";

    let [plain, verified] = [
        ("plain", "--set run.verify_every=0"),
        (
            "verified",
            "--set run.verify_every=1 --set encoder_statistics=matched",
        ),
    ]
    .map(|(run, sets)| gpus.count(&mut gpus.train(run, &machine.data, &format!("{usual} {sets}"))));

    assert_verified(&gpus.output("verified"));
    assert!(
        verified.peak_allocated < plain.peak_allocated + (20 << 20),
        "{verified:?} {plain:?}"
    );
}

#[test]
fn memory_of_knn_stays_below_that_of_its_features() {
    let folder = tempfile::tempdir().unwrap();
    let data = synthesise(&folder.path().join("data"), 2400, 6);
    let gpus = FakeGpus::new(folder.path().join("gpus")).dry();
    let options = "-d cpu:1 --world 1 -b 4 --set steps=1 --set pixels=16 --set arch=mobilenet_v3_small --set hidden_dim=32 --set run.measured_images=0";
    gpus.count(&mut gpus.train("run", &data, options));

    // 24,000 images have 94 MiB of features.
    let mut knn = gpus.m2t("knn --gpu 0 outputs/run --data");
    let counts = gpus.count(knn.arg(&data).env("FAKE_GPU_MIB", "80"));
    assert!(counts.bytes_to_host > 90 << 20, "{counts:?}");
}

#[test]
fn memory_of_the_card_limits_the_automatic_batch_and_doctor_warns() {
    let machine = Machine::new();
    let gpus = machine.gpus("a").dry();
    let output =
        |mut command: Command, mib: &str| Process::start("m2t", command.env("FAKE_GPU_MIB", mib)).output();

    for (mib, views, batch) in [
        ("16384", "", 64),
        ("6144", "", 16),
        ("6144", "--set views.small=0", 32),
    ] {
        let sets = format!("--set arch=resnet50 --set pixels=224 {views}");
        let recipe = output(
            gpus.m2t(&format!("recipe {} -d gpu:1 {sets}", machine.data.display())),
            mib,
        );
        assert!(recipe.contains(&format!("\nbatch = {batch} ")), "{recipe}");
    }
    for (mib, state) in [("16160", "ok  "), ("11019", "warn")] {
        let found = output(gpus.m2t("doctor -d gpu:1 -f 8x_v100_100e"), mib);
        assert!(found.contains(&format!("{state}  gpu-memory")), "{found}");
    }
}

#[test]
fn memory_estimates_cover_other_networks_and_methods() {
    let machine = Machine::new();
    let gpus = machine.gpus("a").dry();

    for sets in Variants::asked_for().one_of([
        "arch=resnet18 dtype=bfloat16 loss=infonce_student loss_sees=rank optimizer=adamw",
        "arch=mobilenet_v3_small optimizer=muon",
        "arch=mobilenet_v3_large dtype=bfloat16",
    ]) {
        let sets = Vec::from_iter(sets.split(' ').map(str::to_owned));
        let mut measure = gpus.command(&Binaries::get().path("m2t-trainer"));
        measure.args(["measure", "--gpu=0", "--batch=64", "--steps=1", "--difference"]);
        let peak = gpus
            .count(measure.args(sets.iter().map(|set| format!("--set={set}"))))
            .peak_allocated;

        let recipe = resolve(RecipeSource::Preset("8x_v100_100e"), &sets, None).unwrap();
        let estimate = (GpuStep::of(&recipe).bytes(64) - ALLOWANCE) as i64;
        assert!(
            (peak..peak * 4 / 3).contains(&estimate),
            "{sets:?}: {estimate} for {peak}"
        );
    }
}

#[test]
fn deterministic_runs_pass_in_the_strict_mode_of_pytorch() {
    let machine = Machine::new();
    let gpus = machine.gpus("a");
    let usual = "-d gpu:2 --world 2 -b 8 --set pixels=16 --set steps=1 --set run.deterministic=true";
    gpus.count(&mut gpus.train(
        "run",
        &machine.data,
        &format!("{usual} {SMALL} --set optimizer=lars --set run.evaluate=full"),
    ));

    let train = |options: &str| gpus.train("other", &machine.data, &format!("{usual} {options}"));
    for mut command in Variants::asked_for().one_of([
        train(&format!("{SMALL} --set loss=infonce_student --set optimizer=muon --set dtype=float16")),
        train("--set arch=mobilenet_v3_small --set hidden_dim=32 --set dtype=bfloat16 --distill outputs/run/checkpoints/step-000000001"),
        gpus.evaluate(&gpus.output("run"), usual),
        train("--set arch=vit_tiny --set pixels=32 --set hidden_dim=32 --set dtype=bfloat16 --set drop_path=0.5 --set drop_tokens=[0.5,0]"),
    ]) {
        assert!(gpus.count(&mut command).kernels > 0);
        let _ = std::fs::remove_dir_all(gpus.output("other"));
    }
}
