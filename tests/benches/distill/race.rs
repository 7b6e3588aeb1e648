//! `bench distill --against pytorch`: the speed of a distillation's step.

use anyhow::Result;
use itertools::Itertools;
use testbed::Binaries;
use testbed::measurement::{Measurement, n_cores, processor};

use crate::rival::Rival;
use crate::{json_lines, largest, numbers, script};

/// The step of the automatic recipe on a CPU, with DINOv2-S as the teacher.
const BATCH: u32 = 32;
const PIXELS: u32 = 128;
const WIDTH: u32 = 384;
/// Steps of one side before it is the next one's turn.
const STEPS_A_TURN: u32 = 3;
/// As m2t and timm name them.
const STUDENTS: [[&str; 2]; 2] = [
    ["resnet18", "resnet18"],
    ["mobilenet_v3_large", "mobilenetv3_large_100"],
];

pub(super) fn run(runs: u32) -> Result<()> {
    STUDENTS.into_iter().try_for_each(|student| race(student, runs))
}

fn race([arch, in_timm]: [&str; 2], runs: u32) -> Result<()> {
    let dtype = if processor("flags").contains("avx512_bf16") {
        "bfloat16"
    } else {
        "float32"
    };
    let n_threads = n_cores();
    let keys = format!(
        "arch={arch} hidden_dim=1024 low_dim={WIDTH} pixels={PIXELS} distill.pixels=224 encoder_statistics=matched \
         optimizer=lars weight_decay=0 dtype={dtype} threads_per_device={n_threads}"
    );
    let rival = |name, mode| {
        let arguments = format!("{in_timm} {BATCH} {PIXELS} {WIDTH} {n_threads} {dtype} {mode}");
        Rival::start(name, script("pytorch_distill")?.args(arguments.split(' ')))
    };
    let mut rivals = [
        rival("pytorch_tuned", "eager")?,
        rival("pytorch_compiled", "compiled")?,
    ];
    let mut ours = [("m2t", Vec::new()), ("libtorch", Vec::new())];
    for _ in 0..runs.div_ceil(STEPS_A_TURN) {
        for (kernels, lines) in &mut ours {
            let mut measure = std::process::Command::new(Binaries::get().path("m2t-trainer"));
            measure.args(
                format!("measure --batch={BATCH} --steps={STEPS_A_TURN} --set=cpu_kernels={kernels}")
                    .split(' '),
            );
            lines.extend(json_lines(
                measure.args(keys.split(' ').map(|key| format!("--set={key}"))),
            )?);
        }
        for rival in &mut rivals {
            (0..STEPS_A_TURN).try_for_each(|_| rival.step())?;
        }
    }
    let speeds = |lines| {
        numbers(lines, "seconds")
            .iter()
            .map(|seconds| f64::from(BATCH) / seconds)
            .collect_vec()
    };
    for ((kernels, lines), rival) in ours.iter().cartesian_product(&rivals) {
        let line = Measurement::new("distill", &format!("step_{dtype}"), "images/s", &speeds(lines))
            .with("arch", arch)
            .with("cpu_kernels", *kernels)
            .with("peak_mib", largest(lines, "peak_mib"));
        println!("{}", line.against(rival.name, &speeds(&rival.steps)));
    }
    Ok(())
}
