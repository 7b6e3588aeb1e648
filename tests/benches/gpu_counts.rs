//! Counts launches and memory at full size, in the dry mode of the stand-in GPU. Prints a line of JSON per case.

use std::path::Path;

use anyhow::Result;
use serde_json::{Value, json};
use testbed::{FakeGpus, GpuCounts, PublishedCard, synthesise};

const BATCH: i64 = 128;
const CASES: [(&str, &str); 5] = [
    ("bfloat16", "--set dtype=bfloat16"),
    (
        "bfloat16_unfused",
        "--set dtype=bfloat16 --set run.fused_norms=false",
    ),
    ("sgd", "--set optimizer=sgd"),
    ("lars", "--set optimizer=lars"),
    ("augmented_on_gpu", "--set augment_on=device"),
];
/// With the names that `pytorch_step.py` has for them.
const OF_PYTORCH: [(&str, &str); 2] = [("bfloat16", "best"), ("sgd", "best_float32")];

pub(super) fn run(folder: &Path) -> Result<()> {
    let data = synthesise(&folder.join("data"), 32, 1);
    let gpus = FakeGpus::new(folder.join("gpus"))
        .dry()
        .with("FAKE_GPU_MIB", 40_960);

    for (case, sets) in CASES {
        let options = format!("-d gpu:1 --world 1 -b {BATCH} --set reduction=float {sets}");
        let counts = gpus.count_step(|| gpus.train("run", &data, &options));
        println!("{}", of_step(case, counts));
    }

    for (case, theirs) in OF_PYTORCH {
        let mut line = of_step(case, pytorch(&gpus, theirs, 2)?.since(pytorch(&gpus, theirs, 1)?));
        line["baseline"] = json!("pytorch");
        println!("{line}");
    }

    for card in PublishedCard::ALL {
        let [step, linear] = card.count(&folder.join(card.preset));
        let line = json!({
            "bench": "gpu-counts",
            "case": card.preset,
            "card_mib": card.mib,
            "estimate_mib": card.estimate() >> 20,
            "allocated_mib": step.peak_allocated >> 20,
            "reserved_mib": step.peak_reserved >> 20,
            "linear_reserved_mib": linear.peak_reserved >> 20,
        });
        println!("{line}");
    }
    Ok(())
}

fn pytorch(gpus: &FakeGpus, case: &str, n_steps: u32) -> Result<GpuCounts> {
    let python = crate::script("pytorch_step")?;
    let options = format!("{BATCH} --device cuda --backward-per-view --case {case} --steps {n_steps}");

    let mut command = gpus.command(python.get_program().as_ref());
    command
        .env_remove("LD_LIBRARY_PATH")
        .env_remove("PYTHONDONTWRITEBYTECODE");
    Ok(gpus.count(command.args(python.get_args()).args(options.split(' '))))
}

fn of_step(case: &str, counts: GpuCounts) -> Value {
    json!({
        "bench": "gpu-counts",
        "case": case,
        "operations": counts.operations,
        "kernels": counts.kernels,
        "waits": counts.waits,
        "host_reads": counts.host_reads,
        "blocking_copies": counts.blocking_copies,
        "bytes_to_device": counts.bytes_to_device,
        "image_bytes": 2 * BATCH * 3 * 224 * 224,
        "gigabytes_moved_at_128": (counts.bytes_moved as f64 / 1e8).round() / 10.0,
        "allocated_mib": counts.peak_allocated >> 20,
        "reserved_mib": counts.peak_reserved >> 20,
    })
}
