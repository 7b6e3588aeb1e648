//! Counts what one training step of ResNet-50 asks of a GPU, on the stand-in. Prints a line of JSON per case.

use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::json;
use testbed::{Binaries, FakeGpus};

const BATCH_PER_RANK: i64 = 4;
const SCALED_BATCH: i64 = 128;
const CASES: [(&str, &str); 4] = [
    ("bfloat16", "--set dtype=bfloat16"),
    (
        "bfloat16_unfused",
        "--set dtype=bfloat16 --set run.fused_norms=false",
    ),
    ("sgd", "--set optimizer=sgd"),
    ("lars", "--set optimizer=lars"),
];

pub(super) fn run(folder: &Path) -> anyhow::Result<()> {
    let (gpus, data) = (FakeGpus::new(folder.to_owned()), folder.join("data"));
    let mut synth = Command::new(Binaries::get().path("m2t"));
    synth
        .args(["data", "synth", "--train-per-class", "8", "--val-per-class", "1"])
        .arg(&data);
    anyhow::ensure!(
        synth.stdout(Stdio::null()).status()?.success(),
        "cannot generate photographs"
    );
    let count = |batch_per_rank: i64, sets: &str| {
        let options = format!(
            "-d gpu:2 --world 2 -b {} --set reduction=exact {sets}",
            2 * batch_per_rank
        );
        gpus.count_step(&data.join("train"), &options)
    };
    for (case, sets) in CASES {
        let counts = count(BATCH_PER_RANK, sets);
        let mut line = json!({
            "bench": "gpu-counts",
            "case": case,
            "operations": counts.operations,
            "kernels": counts.kernels,
            "host_reads": counts.host_reads,
            "blocking_copies": counts.blocking_copies,
            "bytes_to_device": counts.bytes_to_device,
            "image_bytes": 2 * BATCH_PER_RANK * 3 * 224 * 224,
        });
        if case.starts_with("bfloat16") {
            // The bytes of the parameters do not grow with the batch.
            let half = BATCH_PER_RANK / 2;
            let an_image = (counts.bytes_moved - count(half, sets).bytes_moved) / half;
            let scaled = counts.bytes_moved + (SCALED_BATCH - BATCH_PER_RANK) * an_image;
            line["gigabytes_moved_at_128"] = json!((scaled as f64 / 1e8).round() / 10.0);
        }
        println!("{line}");
    }
    Ok(())
}
