//! `bench step`: the speed of a training step, against PyTorch's and against what the processor can do.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use m2t_common::recipe::automatic::PASSES_AN_IMAGE;
use m2t_common::recipe::resolve;
use m2t_common::recipe::resolve::RecipeSource;
use serde_json::Value;
use testbed::Binaries;
use testbed::measurement::{Measurement, median, processor, rounded};

use crate::{json_lines, largest, numbers, of_case, script};

/// Images per step, over all devices.
const BATCH: u32 = 16;
const N_THREADS: &str = "2";
const CASES: [Case; 3] = [
    Case {
        name: "float32",
        set: "dtype=float32",
        dtype: "float32",
    },
    Case {
        name: "float32_float_sum",
        set: "reduction=float",
        dtype: "float32",
    },
    Case {
        name: "bfloat16",
        set: "dtype=bfloat16",
        dtype: "bfloat16",
    },
];
const PEERS: [Peer; 3] = [
    Peer {
        name: "pytorch",
        float32: "float32",
        bfloat16: "bfloat16_channels_last",
    },
    Peer {
        name: "pytorch_tuned",
        float32: "best_float32",
        bfloat16: "best",
    },
    Peer {
        name: "pytorch_compiled",
        float32: "compiled_float32",
        bfloat16: "compiled",
    },
];

#[derive(clap::Args)]
pub(crate) struct Options {
    #[arg(long, value_delimiter = ',', value_parser = PEERS.map(|peer| peer.name))]
    against: Vec<String>,
}

struct Case {
    name: &'static str,
    /// Its key of the recipe.
    set: &'static str,
    dtype: &'static str,
}

/// A way to run PyTorch, with its cases in `pytorch_step.py`.
struct Peer {
    name: &'static str,
    float32: &'static str,
    bfloat16: &'static str,
}

pub(crate) fn run(runs: u32, options: &Options) -> Result<()> {
    let peers: Vec<&Peer> = PEERS
        .iter()
        .filter(|peer| options.against.iter().any(|name| name == peer.name))
        .collect();
    let threads = format!("threads_per_device={N_THREADS}");
    let ours = |case: &Case| json_lines(measure(runs, BATCH).args(["--set", &threads, "--set", case.set]));
    // Measures m2t before and after the baselines, so that other load on the machine affects both.
    let before = CASES.each_ref().map(ours);
    let pytorch = of_peers(&peers, runs)?;
    let peaks = if peers.is_empty() {
        Vec::new()
    } else {
        json_lines(script("pytorch_peak")?.arg(N_THREADS))?
    };
    for (case, before) in CASES.iter().zip(before) {
        let ours = [before?, ours(case)?].concat();
        if peers.is_empty() {
            println!("{}", step_line(case.name, &ours, &[]));
        }
        for peer in &peers {
            let theirs = of_case(
                &pytorch,
                if case.dtype == "float32" {
                    peer.float32
                } else {
                    peer.bfloat16
                },
            );
            let peak = median(&numbers(&of_case(&peaks, case.dtype), "multiply_adds_a_second"));
            let reached = multiply_adds_a_step()? / median(&numbers(&ours, "seconds"));
            let line = step_line(case.name, &ours, &theirs)
                .against(peer.name, &numbers(&theirs, "median"))
                .with("baseline_runs", largest(&theirs, "runs"))
                .with("peak_giga_multiply_adds", rounded(peak / 1e9))
                .with("of_peak", rounded(reached / peak));
            println!("{line}");
        }
    }
    let apart = on_two_cores(runs, 1)?;
    let group = on_two_cores(runs, 2)?;
    let speed = numbers(&apart, "images_per_second").iter().sum();
    let line =
        step_line("two_devices", &group[..1], &apart).against("two runs without an exchange", &[speed]);
    println!("{}", line.with("baseline_runs", runs));
    Ok(())
}

/// Each case has a process of its own, which inherits no memory and no compiled code.
fn of_peers(peers: &[&Peer], runs: u32) -> Result<Vec<Value>> {
    let mut lines = Vec::new();
    for case in peers.iter().flat_map(|peer| [peer.float32, peer.bfloat16]) {
        let arguments = format!("{BATCH} 224 {N_THREADS} --steps={runs} --case={case}");
        lines.extend(json_lines(script("pytorch_step")?.args(arguments.split(' ')))?);
    }
    Ok(lines)
}

/// Counts the encoder's convolutions. The images need no gradient, but that and the heads are about 1 % each.
fn multiply_adds_a_step() -> Result<f64> {
    let recipe = resolve(RecipeSource::Preset("8x_v100_100e"), &[], None)?;
    Ok(f64::from(BATCH) * PASSES_AN_IMAGE * recipe.model.multiply_adds(recipe.training.pixels))
}

fn measure(runs: u32, batch: u32) -> Command {
    let mut trainer = Command::new(Binaries::get().path("m2t-trainer"));
    trainer.args([
        "measure",
        "--batch",
        &batch.to_string(),
        "--steps",
        &runs.to_string(),
    ]);
    trainer
}

/// Runs two trainers at once, each on its own core, in groups of `n_devices`.
fn on_two_cores(runs: u32, n_devices: u32) -> Result<Vec<Value>> {
    let [mut first, mut second] = ["0", "1"].map(|core| {
        let mut trainer = measure(runs, BATCH / 2);
        trainer.args(["--core", core, "--devices", &n_devices.to_string()]);
        trainer
    });
    let mut first = first.stdout(Stdio::piped()).spawn()?;
    let mut lines = BufReader::new(first.stdout.take().expect("standard output is piped")).lines();
    let mut next = || anyhow::Ok(lines.next().context("m2t-trainer failed")??.parse::<Value>()?);
    if n_devices > 1 {
        second.args([
            "--index",
            "1",
            "--meet",
            next()?["meet"].as_str().unwrap_or_default(),
        ]);
    }
    let mut results = json_lines(&mut second)?;
    results.insert(0, next()?);
    first.wait()?;
    Ok(results)
}

fn step_line(case: &str, ours: &[Value], theirs: &[Value]) -> Measurement {
    let speeds: Vec<f64> = numbers(ours, "seconds")
        .iter()
        .map(|seconds| f64::from(BATCH) / seconds)
        .collect();
    let [sum, exposed] = ["sum_seconds", "sum_exposed_seconds"].map(|field| median(&numbers(ours, field)));
    let flags = processor("flags");
    let flags = flags
        .split(' ')
        .filter(|flag| ["avx", "amx", "fma"].iter().any(|kind| flag.starts_with(kind)));
    Measurement::new("step", case, "images/s", &speeds)
        .with("cpu_flags", flags.collect::<Vec<_>>().join(" "))
        .with("peak_mib", largest(ours, "peak_mib"))
        .with("baseline_peak_mib", largest(theirs, "peak_mib"))
        .with("sum_seconds", rounded(sum))
        .with("sum_hidden", rounded(1.0 - exposed / sum))
}
