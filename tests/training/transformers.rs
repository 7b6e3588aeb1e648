//! Transformers and backbone files on stand-in GPUs: the attention that they get on each kind of card, and their results.

use std::collections::BTreeSet;
use std::path::Path;

use itertools::iproduct;
use testbed::Process;

use crate::alone::{measure, trainer};
use crate::fixture::{Machine, RELEASED};

const USUAL: &str = "--set=hidden_dim=8 --set=frozen_share=0 --set=run.fused_norms=false";

/// `--difference` computes the step again as a check does, in PyTorch's strict mode.
#[test]
fn each_card_gets_its_attention_in_steps_and_checks() {
    let machine = Machine::new();
    let module = format!(
        "--init={RELEASED}/backbone-1/mixed.safetensors --set=dtype=float16 --set=initial_loss_scale=1"
    );
    let vit = "--set=arch=vit_tiny --set=pixels=32 --set=dtype=bfloat16 --set=drop_path=0.5 --set=drop_tokens=[0.5,0]";

    for (capability, network, kernel) in [(100, vit, "flash"), (75, &module, "efficient")] {
        let gpus = machine.gpus(kernel).with("FAKE_GPU_CAPABILITY", capability);
        let words = format!("measure --steps=1 --batch=2 --difference {USUAL} {network}");
        let mut used = gpus.operators(&mut trainer(Some(&gpus), &words));
        used.retain(|operator| operator.contains("attention"));

        let expected = iproduct!(["", "_backward"], ["fast", "deterministic"])
            .map(|(pass, mode)| format!("aten::_scaled_dot_product_{kernel}_attention{pass} {mode}"));
        assert_eq!(used, BTreeSet::from_iter(expected), "{network}");
    }
}

#[test]
fn joined_layers_and_rare_operators_agree_with_the_plain_ones_of_libtorch() {
    let machine = Machine::new();
    let gpus = machine.gpus("a");
    let strict = "--set=run.deterministic=true";
    let rare = format!(
        "--init={RELEASED}/backbone-1/rare.safetensors --set=dtype=float16 --set=initial_loss_scale=16 {strict}"
    );
    let convnext = format!("--set=arch=convnext_atto --set=pixels=35 --set=dtype=bfloat16 {strict}");

    for (gpus, network, tolerance) in [
        (None, "--set=arch=vit_tiny --set=pixels=35", 1e-4),
        (Some(&gpus), &convnext, 0.1),
        (Some(&gpus), &rare, 0.1),
    ] {
        let errors = &measure(gpus, &format!("--batch=2 --against-cpu {USUAL} {network}"))["against_cpu"];
        for name in ["features", "gradient"] {
            assert!(
                (1e-9..tolerance).contains(&errors[name].as_f64().unwrap()),
                "{network}: {errors}"
            );
        }
    }
}

/// Runs a script of `tests/clients`, and returns the option that names its backbone.
fn backbone_of(script: &str, machine: &Machine) -> Option<String> {
    let mut python = testbed::python(&Path::new(env!("CARGO_MANIFEST_DIR")).join("clients").join(script))?;
    let file = machine.path("backbone.safetensors");
    Process::start("python", python.arg(&file)).expect_exit(0);
    Some(format!(
        "--set=hidden_dim=8 --set=run.fused_norms=false --init={}",
        file.display()
    ))
}

#[test]
fn attention_is_fused_in_any_layout_unless_only_its_mask_trains() {
    let machine = Machine::new();
    let Some(backbone) = backbone_of("attention_layouts.py", &machine) else {
        return;
    };

    let gpus = machine.gpus("a");
    let words = format!("measure --steps=1 --batch=4 --set=pixels=8 --set=loss=infonce_student {backbone}");
    gpus.operators(&mut trainer(Some(&gpus), &words));

    let operators = std::fs::read_to_string(machine.path("a/gpu0.operators")).unwrap();
    let count = |name| operators.matches(name).count();
    let n_slow = count("aten::_softmax ");
    assert!(n_slow > 0, "{operators}");
    assert_eq!(count("_efficient_attention_backward "), 2 * n_slow, "{operators}");
}

/// 1,040 images have 66,560 windows.
#[test]
fn attention_takes_more_windows_than_a_grid_has_rows() {
    let machine = Machine::new();
    let Some(backbone) = backbone_of("attention_windows.py", &machine) else {
        return;
    };

    let [on_cpu, on_gpu] = [None, Some(&machine.gpus("a"))].map(|gpus| {
        let line = measure(gpus, &format!("--batch=1040 --set=pixels=16 {backbone}"));
        line["losses"][1].as_f64().unwrap()
    });
    assert!((on_gpu / on_cpu - 1.0).abs() < 1e-4, "{on_cpu} and {on_gpu}");
}
