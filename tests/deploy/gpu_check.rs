//! `deploy/gpu/check.sh` on a stand-in GPU, and without any.

use std::process::Command;

use serde_json::Value;
use testbed::{Binaries, FakeGpus};

const CHECK: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/gpu/check.sh");
/// Without its models, the check `first_runs` only trains from random weights.
const SMALL: &str = "--train-seconds 0 --image-pixels 32 --init ./missing --set arch=resnet18 --set channels=8 --set hidden_dim=32 --set pixels=16";

/// A card, as the stand-in plays it.
struct Card {
    capability: &'static str,
    mib: &'static str,
    fault: &'static str,
}

const A100: Card = Card {
    capability: "80",
    mib: "40960",
    fault: "",
};
const T4: Card = Card {
    capability: "75",
    mib: "15360",
    fault: "no-bfloat16",
};

fn check(options: &str) -> (Option<i32>, Vec<Value>) {
    let (code, lines, _) = check_with_table(&A100, options);
    (code, lines)
}

/// Returns the exit code, the printed lines, and standard error.
fn check_with_table(card: &Card, options: &str) -> (Option<i32>, Vec<Value>, String) {
    let folder = tempfile::tempdir().unwrap();
    let gpus = FakeGpus::new(folder.path().to_owned());
    gpus.fail(0, card.fault);
    let mut command = gpus.command(CHECK.as_ref());
    command.envs([
        ("FAKE_GPU_CAPABILITY", card.capability),
        ("FAKE_GPU_MIB", card.mib),
    ]);
    command.env("M2T_BINARIES", Binaries::get().path("m2t").parent().unwrap());
    let output = command
        .args(options.split_whitespace())
        .arg("--results")
        .arg(folder.path())
        .output()
        .unwrap();
    let kept = std::fs::read_to_string(folder.path().join("stand-in-gpu.jsonl")).unwrap_or_default();
    assert_eq!(kept, String::from_utf8_lossy(&output.stdout));
    (
        output.status.code(),
        kept.lines().map(|line| line.parse().unwrap()).collect(),
        String::from_utf8(output.stderr).unwrap(),
    )
}

#[test]
fn each_check_gives_a_line_with_the_card() {
    let (code, lines, table) =
        check_with_table(&A100, &format!("{SMALL} --set stem=small --batch 4 --steps 1"));
    assert_eq!((code, lines.len()), (Some(0), 17), "{lines:#?}");
    assert!(
        table.contains("4 images a step. Fused norms: evaluation, teacher, student, warm start."),
        "{table}"
    );
    assert_eq!(table.matches("not measured").count(), 3, "{table}");
    let expected = [
        ("nccl", "/made_anew_seconds"),
        ("step", "/bfloat16"),
        ("published", "/skipped"),
        ("pytorch", "/skipped"),
        ("ours", "/images_per_second/deterministic"),
        ("defaults", "/images_per_second/automatic"),
        ("pytorch_default", "/skipped"),
        ("two_processes", "/losses/3"),
        ("difference", "/relative"),
        ("kill", "/aborted_seconds"),
        ("train", "/images_per_second"),
        ("distill", "/losses_with_features/0"),
        ("first_runs", "/skipped"),
        ("kernels", "/operations/9/name"),
        ("parity", "/skipped"),
        ("vit", "/deterministic/gradient"),
        ("compiled", "/skipped"),
    ];
    for (line, (name, figure)) in lines.iter().zip(expected) {
        assert!(
            line["check"] == name && line["gpu"] == "Stand-in GPU" && line.pointer(figure).is_some(),
            "{line}"
        );
    }
}

#[test]
fn a_t4_passes_in_float16_with_a_batch_that_suits_its_memory() {
    let (code, lines, table) = check_with_table(&T4, &format!("{SMALL} --steps 1"));
    assert_eq!((code, lines.len()), (Some(0), 17), "{lines:#?}");
    assert!(lines.iter().all(|line| line["dtype"] == "float16"), "{lines:#?}");
    assert!(
        lines[1]["unfused"].is_f64() && lines[1]["float16"].is_f64(),
        "{}",
        lines[1]
    );
    for text in [
        "64 images a step. Fused norms: evaluation",
        "| m2t, best in float16 |",
        "| PyTorch, eager with AMP |",
    ] {
        assert!(table.contains(text), "{table}");
    }
    assert!(!table.contains("TF32"), "{table}");
}

#[test]
fn a_wrong_attention_kernel_fails_the_check() {
    let card = Card {
        fault: "wrong-attention",
        ..A100
    };
    let (code, lines, _) = check_with_table(&card, "--only vit --image-pixels 32");

    assert_eq!(code, Some(1), "{lines:#?}");
    assert!(
        lines[0]["failed"]
            .as_str()
            .unwrap()
            .contains("attention.attention"),
        "{lines:#?}"
    );
}

#[test]
fn the_first_runs_of_a_user_pass_on_a_t4() {
    let folder = tempfile::tempdir().unwrap();
    for arguments in [
        "data synth data --classes 2 --train-per-class 4 --val-per-class 1 --pixels 32",
        "train data -o weights --listen 127.0.0.1:0 --set steps=1 --set run.evaluate=off --set arch=mobilenet_v3_small",
    ] {
        let mut m2t = Command::new(Binaries::get().path("m2t"));
        m2t.current_dir(&folder).args(arguments.split(' '));
        m2t.env("M2T_TOKENS", folder.path().join("tokens"));
        let output = m2t.output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    let weights = folder.path().join("weights");
    let options = format!(
        "--only first_runs --image-pixels 32 --init {0} --distill {0} --set channels=8",
        weights.display()
    );
    let (code, lines, _) = check_with_table(&T4, &options);

    assert_eq!(code, Some(0), "{lines:#?}");
    for run in ["random_weights", "distillation", "warm_start", "contrastive"] {
        assert!(
            lines[0][run]["dtype"] == "float16" && lines[0][run]["losses"][1].is_f64(),
            "{}",
            lines[0]
        );
    }
}

#[test]
fn batch_and_steps_follow_the_memory_and_the_speed_of_the_card() {
    // At 1.5e12 multiply-adds a second, a T4 takes 1.4 seconds for 64 images.
    let said = python(
        "from sizing import *
print([batch_for(gib << 30) for gib in (2, 8, 15, 24, 80)], [steps_for(seconds) for seconds in (0.1, 1.4, 9)])
print(*[dtype_for(75, name) for name in ('Tesla T4', 'NVIDIA T400 4GB', 'GeForce GTX 1650')])",
    );
    assert_eq!(
        said,
        "[8, 32, 64, 128, 128] [20, 7, 3]\nfloat16 float32 float32\n"
    );
    let (code, lines) = check(&format!("{SMALL} --only defaults --batch 2"));
    let n_steps = lines[0]["steps"].as_u64();
    assert!(
        code == Some(0) && n_steps.is_some_and(|n| (3..=20).contains(&n)),
        "{lines:#?}"
    );
}

#[test]
fn a_check_that_does_not_hold_is_told_and_the_others_go_on() {
    let (code, lines) = check("--only step,parity --set arch=vgg");
    assert_eq!((code, lines.len()), (Some(1), 2));
    assert!(
        lines[0]["failed"].as_str().unwrap().contains("vgg"),
        "{}",
        lines[0]
    );
    let (_, lines) = check("--only nccl --seconds 0");
    assert_eq!(lines[0]["skipped"], "the time for all checks is over");
}

#[test]
fn without_a_gpu_everything_says_so_in_a_sentence() {
    let trainer = Binaries::get().path("m2t-trainer");
    let (folder, trainer) = (
        trainer.parent().unwrap().to_str().unwrap(),
        trainer.to_str().unwrap(),
    );
    for (program, arguments, binaries, code, expected) in [
        (trainer, "gpus 0", folder, 1, "NVIDIA driver"),
        (trainer, "run --gpu 0 start.json", folder, 1, "NVIDIA driver"),
        (trainer, "measure --gpu 0", folder, 1, "NVIDIA driver"),
        (CHECK, "0", folder, 1, "NVIDIA driver"),
        (CHECK, "0", "/nowhere", 2, "there is no m2t-trainer in /nowhere"),
        (CHECK, "all", folder, 2, "all is not the number of a GPU"),
        (CHECK, "--only speed", folder, 2, "there is no check speed"),
    ] {
        let mut command = Command::new(program);
        command
            .env("CUDA_VISIBLE_DEVICES", "")
            .env("M2T_BINARIES", binaries);
        let output = command.args(arguments.split(' ')).output().unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert_eq!(
            (output.status.code(), said.lines().count()),
            (Some(code), 1),
            "{said}"
        );
        assert!(said.contains(expected), "{said}");
    }
}

#[test]
fn the_table_has_the_ratios_to_each_baseline_that_ran() {
    let script = r#"
from speed_table import speed_table
card = {"gpu": "G", "driver": "1", "batch": 8, "dtype": "bfloat16"}
print(speed_table([
    {"check": "pytorch_default", "images_per_second": 100, **card},
    {"check": "pytorch", "images_per_second": 200, **card},
    {"check": "compiled", "failed": "out of time", **card},
    {"check": "ours", "images_per_second": {"exact": 250, "float": 300, "deterministic": 1, "unfused": 2}, **card},
]))"#;
    let table = python(script);
    assert!(
        table.contains("| m2t, best in bfloat16 | 300 | 3.00 | 1.50 |  |"),
        "{table}"
    );
    assert!(
        table.contains("| PyTorch, `torch.compile` with AMP | not measured |"),
        "{table}"
    );
}

/// Runs a script beside `check.py`, and returns what it prints.
fn python(script: &str) -> String {
    let folder = std::path::Path::new(CHECK).parent().unwrap();
    let output = Command::new("python3")
        .args(["-B", "-c", script])
        .current_dir(folder)
        .output()
        .unwrap();
    String::from_utf8(output.stdout).unwrap()
}
