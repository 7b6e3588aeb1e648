//! Transformers on stand-in GPUs: the kernels that they get on each kind of card, and the memory of their checks.

use std::collections::BTreeSet;

use itertools::iproduct;
use m2t_common::records::journal::JournalState;
use m2t_run_files::journal::{JOURNAL, read_whole};
use testbed::{Binaries, FakeGpus, Process, Variants, assert_verified, count_automatic};

use crate::gpu::Machine;

const RELEASED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/released");
const VERIFIED: &str = "--set hidden_dim=32 --set frozen_share=0 --set frozen_steps=0 --set run.verify_every=1 \
                        --set run.fused_norms=false --set run.measured_images=0 --set run.evaluate=off --set run.online_probe=false";

#[test]
fn each_family_takes_a_verified_step_with_the_attention_of_its_card() {
    let machine = Machine::new();
    let module = format!("--init {RELEASED}/backbone-1/mixed.safetensors");
    let others = [
        ("--set arch=convnext_atto --set pixels=32", false),
        ("--set arch=resnet18 --set channels=8 --set pixels=32", false),
        ("--set arch=mobilenet_v3_small --set pixels=32", false),
        (module.as_str(), true),
    ];
    let cards = [
        (100, "flash"),
        (75, "efficient"),
        (90, "flash"),
        (70, "efficient"),
        (80, "flash"),
    ];

    let of_vit =
        cards.map(|(capability, kernel)| (capability, "--set arch=vit_tiny --set pixels=32", Some(kernel)));
    // Each meets one card with bfloat16, and one without.
    let of_others =
        iproduct!([cards[2], cards[1]], others).map(|((capability, kernel), (network, has_attention))| {
            (capability, network, has_attention.then_some(kernel))
        });
    let cases = Variants::asked_for()
        .one_of(of_vit)
        .into_iter()
        .chain(Variants::asked_for().one_of(of_others));

    for (number, (capability, network, kernel)) in cases.enumerate() {
        let gpus = machine
            .gpus(&number.to_string())
            .with("FAKE_GPU_CAPABILITY", capability);
        let dtype = if capability < 80 {
            "float16 --set initial_loss_scale=1"
        } else {
            "bfloat16"
        };
        let options =
            format!("-d gpu:2 --world 2 -b 8 --set steps=1 --set dtype={dtype} {VERIFIED} {network}");
        let mut used = gpus.operators(&mut gpus.train("run", &machine.data, &options));
        assert_verified(&gpus.output("run"));

        let expected = iproduct!(kernel, ["", "_backward"], ["fast", "deterministic"])
            .map(|(kernel, pass, mode)| format!("aten::_scaled_dot_product_{kernel}_attention{pass} {mode}"));
        used.retain(|operator| operator.contains("attention"));
        assert_eq!(used, BTreeSet::from_iter(expected), "{network} at {capability}");
    }
}

#[test]
fn attention_is_fused_in_any_layout_unless_only_its_mask_trains() {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/clients/attention_layouts.py");
    let Some(mut python) = testbed::python(script.as_ref()) else {
        return;
    };
    let folder = tempfile::tempdir().unwrap();
    let backbone = folder.path().join("backbone.safetensors");
    Process::start("python", python.arg(&backbone)).expect_exit(0);

    let gpus = FakeGpus::new(folder.path().to_owned());
    let mut measure = gpus.command(&Binaries::get().path("m2t-trainer"));
    let options = "measure --gpu=0 --batch=4 --steps=1 --set=pixels=8 --set=hidden_dim=8 --set=loss=infonce_student \
                   --set=run.fused_norms=false --init";
    gpus.operators(measure.args(options.split_whitespace()).arg(backbone));

    let operators = std::fs::read_to_string(folder.path().join("gpu0.operators")).unwrap();
    let count = |name| operators.matches(name).count();
    let n_slow = count("aten::_softmax ");
    assert!(n_slow > 0, "{operators}");
    assert_eq!(count("_efficient_attention_backward "), 2 * n_slow, "{operators}");
}

#[test]
fn attention_takes_more_windows_than_a_grid_has_rows() {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/clients/attention_windows.py");
    let Some(mut python) = testbed::python(script.as_ref()) else {
        return;
    };
    let folder = tempfile::tempdir().unwrap();
    let backbone = folder.path().join("backbone.safetensors");
    Process::start("python", python.arg(&backbone)).expect_exit(0);

    // 1,040 images have 66,560 windows.
    let gpus = FakeGpus::new(folder.path().to_owned());
    let [on_cpu, on_gpu] = ["", "--gpu=0"].map(|device| {
        let options = format!("measure --batch=1040 --steps=1 --set=pixels=16 --set=hidden_dim=8 --set=run.fused_norms=false {device} --init");
        let mut measure = gpus.command(&Binaries::get().path("m2t-trainer"));
        let output = measure.args(options.split_whitespace()).arg(&backbone).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        serde_json::from_slice::<serde_json::Value>(&output.stdout).unwrap()["losses"][1].as_f64().unwrap()
    });
    assert!((on_gpu / on_cpu - 1.0).abs() < 1e-4, "{on_cpu} and {on_gpu}");
}

#[test]
fn a_gpu_without_memory_for_a_check_trains_on_unchecked() {
    let machine = Machine::new();
    let gpus = machine.gpus("a");
    gpus.fail(1, "no-memory-for-checks");
    let options = format!(
        "-d gpu:3 --world 3 -b 12 --set steps=3 --set pixels=32 {VERIFIED} --init {RELEASED}/source-1/vit.safetensors#heads=1"
    );

    let mut run = Process::start("m2t", &mut gpus.train("run", &machine.data, &options));
    run.expect_exit(0);
    let said = run.output();
    assert_eq!(said.matches("no memory to verify").count(), 1, "{said}");
    let (before, _) = said.split_once("no memory to verify").unwrap();
    assert!(before.contains("gives up its resident images"), "{said}");

    let metrics = std::fs::read_to_string(gpus.output("run").join("metrics.jsonl")).unwrap();
    assert_eq!(metrics.matches("\"generation\":2,").count(), 3, "{metrics}");
    let checks =
        JournalState::of(&read_whole(&gpus.output("run").join("state").join(JOURNAL)).unwrap()).checks;
    assert_eq!(
        (checks.passed.0, checks.left_out.len(), checks.rulings.len()),
        (3, 1, 0),
        "{checks:?}"
    );
}

#[test]
fn the_automatic_batch_leaves_room_for_checks_or_is_refused() {
    let machine = Machine::new();
    let gpus = machine.gpus("a").dry().with("FAKE_GPU_CAPABILITY", 75);
    let start = |arch| {
        count_automatic(
            &gpus,
            3072,
            &machine.data,
            &format!("--set arch={arch} --set pixels=224 --set run.fused_norms=false"),
        )
    };

    assert_eq!(start("vit_tiny").unwrap().0.training.batch_per_rank(), 16);
    let refusal = start("vit_large").unwrap_err();
    assert!(refusal.contains("the smallest GPU has 3.0 GiB"), "{refusal}");
}

#[test]
fn joined_layers_agree_with_the_plain_ones_of_libtorch() {
    let machine = Machine::new();
    let gpus = machine.gpus("a");

    for arch in Variants::asked_for().one_of(["vit_tiny", "convnext_tiny"]) {
        for (device, tolerance) in [
            ("--set=cpu_kernels=m2t2", 1e-4),
            ("--gpu=0 --set=dtype=bfloat16", 0.1),
        ] {
            let options = format!(
                "measure --batch=2 --steps=1 --against-cpu --set=arch={arch} --set=pixels=35 --set=hidden_dim=8 --set=run.fused_norms=false {device}"
            );
            let output = gpus
                .command(&Binaries::get().path("m2t-trainer"))
                .args(options.split(' '))
                .output()
                .unwrap();
            assert!(output.status.success(), "{output:?}");

            let errors = &serde_json::from_slice::<serde_json::Value>(&output.stdout).unwrap()["against_cpu"];
            for name in ["features", "gradient"] {
                assert!(
                    (1e-9..tolerance).contains(&errors[name].as_f64().unwrap()),
                    "{arch} {device}: {errors}"
                );
            }
        }
    }
}

#[test]
fn weights_that_overflow_float16_train_in_float32() {
    let machine = Machine::new();
    let gpus = machine.gpus("a").dry().with("FAKE_GPU_CAPABILITY", 75);

    for (factor, dtype) in [(1.0, "float16"), (1e4, "float32")] {
        let mut bytes = std::fs::read(format!("{RELEASED}/source-1/vit.safetensors")).unwrap();
        let n_header = u64::from_le_bytes(bytes[..8].try_into().unwrap()) as usize;
        for value in bytes[8 + n_header..].as_chunks_mut().0 {
            *value = (f32::from_le_bytes(*value) * factor).to_le_bytes();
        }
        let file = tempfile::NamedTempFile::with_suffix(".safetensors").unwrap();
        std::fs::write(&file, bytes).unwrap();

        let mut command = gpus.m2t(&format!(
            "recipe -d gpu:1 --init {}#heads=1",
            file.path().display()
        ));
        let recipe = Process::start("m2t", command.arg(&machine.data)).output();
        assert!(recipe.contains(&format!("\ndtype = \"{dtype}\"")), "{recipe}");
    }
}
