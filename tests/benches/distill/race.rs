//! `bench distill --against pytorch`: the speed of a distillation's step.

use anyhow::Result;
use itertools::Itertools;
use testbed::Binaries;
use testbed::measurement::{Measurement, n_cores};

use crate::{json_lines, numbers, script};

/// The step of the automatic recipe on a CPU, with DINOv2-S as the teacher.
const BATCH: u32 = 32;
const PIXELS: u32 = 128;
const WIDTH: u32 = 384;
/// Steps of one side before it is the other's turn.
const STEPS_A_TURN: u32 = 5;

/// The speed of a shared machine changes from one minute to the next, so the sides take turns.
pub(super) fn run(runs: u32) -> Result<()> {
    let dtype = if std::arch::is_x86_feature_detected!("avx512bf16") {
        "bfloat16"
    } else {
        "float32"
    };
    let n_threads = n_cores();
    let keys = format!(
        "arch=resnet18 hidden_dim=1024 low_dim={WIDTH} pixels={PIXELS} distill.pixels=224 encoder_statistics=matched \
         optimizer=lars weight_decay=0 dtype={dtype} threads_per_device={n_threads}"
    );
    let theirs = format!("{BATCH} {PIXELS} {WIDTH} {n_threads} {STEPS_A_TURN} {dtype}");
    let (mut own, mut others) = (Vec::new(), Vec::new());
    for _ in 0..runs.div_ceil(STEPS_A_TURN) {
        let mut measure = std::process::Command::new(Binaries::get().path("m2t-trainer"));
        measure.args([
            "measure",
            &format!("--batch={BATCH}"),
            &format!("--steps={STEPS_A_TURN}"),
        ]);
        own.extend(json_lines(
            measure.args(keys.split(' ').map(|key| format!("--set={key}"))),
        )?);
        others.extend(json_lines(script("pytorch_distill")?.args(theirs.split(' ')))?);
    }
    let speeds = |lines| {
        numbers(lines, "seconds")
            .iter()
            .map(|seconds| f64::from(BATCH) / seconds)
            .collect_vec()
    };
    let line = Measurement::new("distill", &format!("step_{dtype}"), "images/s", &speeds(&own));
    println!("{}", line.against("pytorch_tuned", &speeds(&others)));
    Ok(())
}
