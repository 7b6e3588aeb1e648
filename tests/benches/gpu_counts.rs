//! Counts what one training step of ResNet-50 asks of a GPU, on the stand-in. Prints a line of JSON per case.

use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::json;
use testbed::{Binaries, FakeGpus};

const BATCH_PER_RANK: i64 = 4;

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
    for optimizer in ["sgd", "lars"] {
        let options = format!(
            "-d gpu:2 --world 2 -b {} --set optimizer={optimizer}",
            2 * BATCH_PER_RANK
        );
        let counts = gpus.count_step(&data.join("train"), &options);
        let line = json!({
            "bench": "gpu-counts",
            "case": optimizer,
            "operations": counts.operations,
            "host_reads": counts.host_reads,
            "blocking_copies": counts.blocking_copies,
            "bytes_to_device": counts.bytes_to_device,
            "image_bytes": 2 * BATCH_PER_RANK * 3 * 224 * 224,
        });
        println!("{line}");
    }
    Ok(())
}
