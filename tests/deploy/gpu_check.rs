//! `deploy/gpu/check.sh` on a stand-in GPU, and without any.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use testbed::{Binaries, FakeGpus};

use crate::deploy;
use crate::tools::succeed;

const CHECK: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/gpu/check.sh");
const SMALL: &str = "--run-seconds 0 --image-pixels 32 --steps 1 --set arch=resnet18 --set channels=8 --set hidden_dim=32 --set pixels=16";
/// With both, the check does not ask m2t for them.
const GIVEN: &str = "--batch 4 --set dtype=bfloat16";
/// Hides the sources and the programs of the clone `$0`, and runs a command. Only the stand-in and libtorch remain.
const ELSEWHERE: &str = r#"for folder in "$0"/*/ "$M2T_BINARIES"; do
    [ "$folder" = "$0/target/" ] || mount -t tmpfs none "$folder" || exit
done
unset M2T_BINARIES
exec "$@""#;

/// What a call of the script has left.
#[derive(Debug)]
struct Checked {
    code: Option<i32>,
    /// By the name of the check.
    lines: Value,
    summary: String,
    log: String,
}

fn programs() -> PathBuf {
    Binaries::get().path("m2t").parent().unwrap().to_owned()
}

fn check(fault: &str, options: &str) -> Checked {
    let folder = tempfile::tempdir().unwrap();
    let gpus = FakeGpus::new(folder.path().to_owned());
    gpus.fail(0, fault);
    run(&mut gpus.command(CHECK.as_ref()), folder.path(), options)
}

fn run(script: &mut Command, folder: &Path, options: &str) -> Checked {
    script.env("M2T_BINARIES", programs()).current_dir(folder);
    script.args(["--results", "."]).args(["--seconds", "1800"]);
    let output = script.args(options.split_whitespace()).output().unwrap();

    let read = |name| fs::read_to_string(folder.join(name)).unwrap_or_default();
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
fn the_pack_passes_on_a_t4_where_the_clone_cannot_be_seen() {
    let namespace = Command::new("unshare").args(["-rm", "true"]).status();
    if !namespace.is_ok_and(|status| status.success()) {
        return testbed::skip("unshare cannot make a mount namespace here");
    }
    let folder = tempfile::tempdir().unwrap();
    // Compressing the programs would take longer than all the rest.
    let xz = folder.path().join("xz");
    fs::write(&xz, "#!/bin/sh\nexec cat\n").unwrap();
    fs::set_permissions(&xz, PermissionsExt::from_mode(0o755)).unwrap();
    let path = format!("{}:{}", folder.path().display(), std::env::var("PATH").unwrap());

    let mut pack = Command::new(deploy("gpu/pack.sh"));
    pack.arg(folder.path().join("pack")).env("PATH", &path);
    let packed = pack.env("M2T_BINARIES", programs()).output().unwrap();
    if String::from_utf8_lossy(&packed.stderr).contains("parity is not built") {
        return testbed::skip(
            "the test program parity is not built; run `cargo xtask test m2t-trainer` first",
        );
    }
    assert!(packed.status.success(), "{packed:?}");

    let gpus = FakeGpus::new(folder.path().to_owned()).with("FAKE_GPU_CAPABILITY", 75);
    gpus.fail(0, "no-bfloat16");
    let mut script = gpus.command("unshare".as_ref());
    script.args(["-rm", "sh", "-c", ELSEWHERE]).env("PATH", &path);
    script
        .arg(deploy("..").canonicalize().unwrap())
        .arg("pack/check.sh");
    let only = "--only parity,resnet50,resident_run,run_pytorch --parity whole_batch_simclr";
    let checked = run(&mut script, folder.path(), &format!("{SMALL} {only}"));

    checked.assert_has(&[
        "/parity/worst_error",
        "/resnet50/operations/9/name",
        "/run_pytorch/skipped",
    ]);
    checked.assert_says(&[
        "Stand-in GPU in float16",
        "| run of ResNet-50 on resident images, 128 images of 32 pixels |",
        "Fused norms in use: evaluation, teacher, student, warm start.",
        "3 of 4 checks passed.",
    ]);
}

#[test]
fn a_run_whose_kernels_fall_back_fails_and_keeps_its_figures_and_its_log() {
    let checked = check("no-compiler", &format!("{SMALL} {GIVEN} --only resident_run"));

    assert_eq!(checked.code, Some(1));
    checked.assert_says(&[
        "resident_run failed: ",
        "fused norms are not used",
        "fused gradient sums are not used",
        "the GPU's kernels for views are not used",
    ]);
    assert!(checked.lines["resident_run"]["images_per_second"].is_f64());
    assert!(checked.log.contains("--set=arch=resnet18"), "{}", checked.log);
}

#[test]
fn slower_kernels_are_a_fallback_only_where_the_gpu_is_not_shared() {
    let script = r#"
from fallbacks import fallbacks
slower = "teacher (only 0.90 times as fast as libtorch)"
wrong = "student (the output differs from libtorch's by 9.0 times the rounding)"
for verdicts in f"{slower}, {slower}", f"{slower}, {wrong}":
    log = f"WARN fused norms are not used, and libtorch computes instead, for: {verdicts}\n"
    print([len(fallbacks(log, shares_gpu=shares)) for shares in (False, True)])"#;
    assert_eq!(python(script), "[1, 0]\n[1, 1]\n");
}

#[test]
fn a_wrong_attention_kernel_fails_its_check_and_the_others_continue() {
    let checked = check(
        "wrong-attention",
        &format!("{GIVEN} --only attention,nccl --image-pixels 32"),
    );

    assert_eq!(checked.code, Some(1));
    checked.assert_says(&[
        "attention failed: the training kernels differ",
        "attention.attention",
        "1 of 2 checks passed.",
    ]);
}

#[test]
fn checks_for_which_no_time_is_left_do_not_pass() {
    let checked = check("", &format!("{GIVEN} --only nccl --seconds 0"));
    assert_eq!(checked.code, Some(1));
    checked.assert_says(&["nccl skipped: the time for all checks is over"]);
}

mod soak {
    use super::*;

    #[test]
    fn every_check_passes() {
        let only = "--only correctness,m2t,settings --set stem=small";
        let checked = check("", &format!("{SMALL} {GIVEN} {only}"));

        checked.assert_has(&["/parity/skipped", "/recovery/regroup/noticed", "/run/data_wait"]);
        checked.assert_says(&["20 of 21 checks passed."]);
    }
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
fn without_a_gpu_or_with_wrong_arguments_the_check_says_so_in_a_sentence() {
    let folder = programs();
    let folder = folder.to_str().unwrap();
    for (arguments, binaries, code, expected) in [
        ("0", folder, 1, "NVIDIA driver"),
        ("0", "/nowhere", 2, "there is no m2t-trainer in /nowhere"),
        ("all", folder, 2, "all is not the number of a GPU"),
        ("--only speed", folder, 2, "there is no check speed"),
    ] {
        let mut command = Command::new(CHECK);
        command.envs([("CUDA_VISIBLE_DEVICES", ""), ("M2T_BINARIES", binaries)]);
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
    fs::write(&orders, format!("step\nrun 0 {}/train\n", data.display())).unwrap();

    peer.args("resnet18 2 8 --dtype float32 --device cpu".split(' '));
    let output = peer.stdin(fs::File::open(orders).unwrap()).output().unwrap();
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
    let mut python = Command::new("python3");
    succeed(python.args(["-B", "-c", script]).current_dir(deploy("gpu")))
}
