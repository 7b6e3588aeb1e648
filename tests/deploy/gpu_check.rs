//! `deploy/gpu/check.sh` on a stand-in GPU, and without any.

use std::path::Path;
use std::process::Command;

use serde_json::Value;
use testbed::{Binaries, FakeGpus};

const CHECK: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/gpu/check.sh");
const SMALL: &str = "--run-seconds 0 --image-pixels 32 --steps 1 --set arch=resnet18 --set channels=8 --set hidden_dim=32 --set pixels=16";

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

/// What a call of the script has left.
#[derive(Debug)]
struct Checked {
    code: Option<i32>,
    /// By the name of the check.
    lines: Value,
    summary: String,
    log: String,
}

fn check(card: &Card, options: &str) -> Checked {
    let folder = tempfile::tempdir().unwrap();
    let gpus = FakeGpus::new(folder.path().to_owned());
    gpus.fail(0, card.fault);
    let mut command = gpus.command(CHECK.as_ref());
    command.envs([
        ("FAKE_GPU_CAPABILITY", card.capability),
        ("FAKE_GPU_MIB", card.mib),
    ]);
    command.env("M2T_BINARIES", Binaries::get().path("m2t").parent().unwrap());
    command
        .args(["--seconds", "1800", "--results"])
        .arg(folder.path());
    let output = command.args(options.split_whitespace()).output().unwrap();

    let read = |name| std::fs::read_to_string(folder.path().join(name)).unwrap_or_default();
    let kept = read("stand-in-gpu.jsonl");
    assert_eq!(kept, String::from_utf8_lossy(&output.stdout));
    let lines = kept.lines().map(|line| line.parse::<Value>().unwrap());
    Checked {
        code: output.status.code(),
        lines: lines
            .map(|line| (line["check"].as_str().unwrap().to_owned(), line))
            .collect(),
        summary: String::from_utf8(output.stderr).unwrap(),
        log: read("stand-in-gpu.log"),
    }
}

impl Checked {
    fn assert_has(&self, figures: &[&str]) {
        assert_eq!(self.code, Some(0), "{}{}", self.summary, self.log);
        for figure in figures {
            assert!(self.lines.pointer(figure).is_some(), "{figure}: {:#}", self.lines);
        }
    }

    fn assert_says(&self, texts: &[&str]) {
        for text in texts {
            assert!(self.summary.contains(text), "{text}: {}", self.summary);
        }
    }
}

#[test]
fn each_check_gives_a_line_with_the_card() {
    let only = "nccl,step,parity,features,kill,difference,two_processes,recovery,m2t,pytorch";
    let checked = check(
        &A100,
        &format!("{SMALL} --set stem=small --batch 4 --only {only}"),
    );

    checked.assert_has(&[
        "/card/n_cores",
        "/nccl/made_anew_seconds",
        "/step/fused_norms/0",
        "/parity/skipped",
        "/features/losses_with_features/0",
        "/kill/aborted_seconds",
        "/difference/relative",
        "/two_processes/losses/3",
        "/recovery/next_step_seconds",
        "/recovery/regroup/noticed",
        "/recovery/audit",
        "/resnet50/operations/9/name",
        "/resnet50_small/images_per_second",
        "/resnet18/images_per_second",
        "/vit_base/images_per_second",
        "/run/data_wait",
        "/run_pytorch/skipped",
    ]);
    checked.assert_says(&[
        "Stand-in GPU in bfloat16",
        "| whole run of ResNet-50, 4 images of 32 pixels |",
        "Fused norms in use: evaluation, teacher, student, warm start.",
        "12 of 18 checks passed.",
    ]);
}

#[test]
fn a_t4_passes_in_float16_with_a_batch_that_suits_its_memory() {
    let only = "step,difference,attention,vit,resnet50,run,settings";
    let checked = check(&T4, &format!("{SMALL} --only {only}"));

    checked.assert_has(&[
        "/step/losses/unfused",
        "/attention/deterministic/gradient",
        "/vit/losses/1",
        "/settings/run.deterministic=true",
    ]);
    checked.assert_says(&[
        "Stand-in GPU in float16",
        "| step of ResNet-50, 64 images",
        "Fused norms in use: evaluation",
        "7 of 7 checks passed.",
    ]);
}

#[test]
fn the_first_runs_of_a_user_pass_on_a_t4() {
    let runs = "automatic,distill,warm_start,contrastive";
    let checked = check(&T4, &format!("--only {runs} --image-pixels 32 --set channels=8"));

    for run in runs.split(',') {
        checked.assert_has(&[&format!("/{run}/losses/1")]);
        assert_eq!(checked.lines[run]["dtype"], "float16");
    }
}

#[test]
fn a_wrong_attention_kernel_fails_the_check() {
    let card = Card {
        fault: "wrong-attention",
        ..A100
    };
    let checked = check(&card, "--only attention --image-pixels 32");

    assert_eq!(checked.code, Some(1));
    checked.assert_says(&[
        "attention failed: the training kernels differ",
        "attention.attention",
    ]);
}

#[test]
fn a_check_that_fails_keeps_its_log_and_the_others_continue() {
    let checked = check(&A100, "--only step,nccl --set arch=vgg");
    assert_eq!(checked.code, Some(1));
    checked.assert_says(&["1 of 2 checks passed.", "step failed", "vgg"]);
    assert!(checked.log.contains("--set=arch=vgg"), "{}", checked.log);

    let checked = check(&A100, "--only nccl --seconds 0");
    checked.assert_says(&["nccl skipped: the time for all checks is over"]);
}

#[test]
fn batch_and_concurrency_follow_the_memory_and_the_cores() {
    let said = python(
        "from sizing import *
print([batch_for(gib << 30) for gib in (2, 8, 15, 24, 80)])
print(*[dtype_for(75, name) for name in ('Tesla T4', 'NVIDIA T400 4GB', 'GeForce GTX 1650')])
for gib, n_cores in (4, 8), (24, 16), (140, 2), (140, 16):
    n_compilers = min(4, compilers_for(gib << 30, n_cores))
    print(n_compilers, trainers_for(gib << 30, n_cores, n_compilers))",
    );
    assert_eq!(
        said,
        "[8, 32, 64, 128, 128]\nfloat16 float32 float32\n1 1\n2 1\n1 1\n4 12\n"
    );
}

#[test]
fn recovery_fails_if_a_step_is_lost_or_a_device_is_blamed() {
    let script = r#"
import json, pathlib, tempfile, types
from recovery import Failed, examine

def verdict(kind="machine_lost", steps=(1, 2, 3), sizes=(2, 1, 2)):
    records = {"events": [{"kind": kind, "text": kind}], "metrics": [{"step": step} for step in steps]}
    spans = [{"placement": [0] * size, "from": 0, "upto": 1} for size in sizes]
    with tempfile.TemporaryDirectory() as folder:
        pathlib.Path(folder, "run").mkdir()
        pathlib.Path(folder, "run/ledger.json").write_text(json.dumps({"ledger": spans}))
        read = lambda path: records[pathlib.Path(path).stem]
        try:
            return examine(types.SimpleNamespace(folder=pathlib.Path(folder), records=read, run=lambda *_: ""))["steps"]
        except Failed as failed:
            return failed

print(verdict(), verdict("gpu_quarantined"), verdict(steps=(1, 3)), verdict(sizes=(2, 1, 1)), sep="\n")"#;
    assert_eq!(
        python(script),
        "3\ngpu_quarantined\nsteps are missing or repeated: [1, 3]\n\
         the generations had [2, 1, 1] devices, instead of 2, 1 and 2\n"
    );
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
fn the_table_compares_with_the_fastest_way_of_pytorch() {
    let script = r#"
from summary import summary
size = {"batch": 8, "pixels": 32}
print(summary([
    {"check": "card", "gpu": "G", "driver": "1", "dtype": "bfloat16", "n_cores": 2},
    {"check": "resnet18", "images_per_second": 3000, "gpu_busy_percent": 97, **size},
    {"check": "resnet18_pytorch", "images_per_second": 2000, "way": "eager_graph", "not_compiled": "no gcc", **size},
    {"check": "run", "failed": "out of time", **size},
    {"check": "run_pytorch", "images_per_second": 100, "gpu_busy_percent": 0, "way": "compiled", **size},
]))"#;
    let summary = python(script);
    for text in [
        "| 3,000 | 97% | 2,000 |  | eager, as a CUDA graph; not compiled | 1.50 |",
        "| not measured |  | 100 | 0% | compiled |  |",
        "3 of 4 checks passed.\n- run failed: out of time",
    ] {
        assert!(summary.contains(text), "{summary}");
    }
}

#[test]
fn pytorch_times_a_step_and_a_run_with_its_loader() {
    let Some(mut peer) = testbed::python(&Path::new(CHECK).with_file_name("pytorch_peer.py")) else {
        return;
    };
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    testbed::copy_photographs(
        "--classes 2 --train-per-class 4 --val-per-class 1 --pixels 16",
        &data,
    );
    let orders = folder.path().join("orders");
    std::fs::write(&orders, format!("step\nrun 0 {}/train\n", data.display())).unwrap();

    peer.args("resnet18 2 8 --dtype float32 --device cpu".split(' '));
    let output = peer.stdin(std::fs::File::open(orders).unwrap()).output().unwrap();
    assert!(output.status.success(), "{output:?}");

    let said = String::from_utf8(output.stdout).unwrap();
    let lines = Vec::from_iter(said.lines().map(|line| line.parse::<Value>().unwrap()));
    let [_, step, _, run] = &lines[..] else {
        panic!("{said}");
    };
    assert!(step["way"] == "eager" && run["n_workers"].is_u64(), "{said}");
    assert!(run["images_per_second"].as_f64() > Some(0.0), "{said}");
}

/// Runs a script beside `check.py`, and returns what it prints.
fn python(script: &str) -> String {
    let folder = Path::new(CHECK).parent().unwrap();
    let output = Command::new("python3")
        .args(["-B", "-c", script])
        .current_dir(folder)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}
