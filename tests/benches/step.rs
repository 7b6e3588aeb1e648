//! `bench step`: the speed of a training step, against PyTorch's and against what the processor can do.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use m2t_common::recipe::resolve;
use m2t_common::recipe::resolve::RecipeSource;
use serde_json::Value;
use testbed::Binaries;
use testbed::measurement::{Measurement, median, processor, rounded};

use crate::rival::Rival;
use crate::{json_lines, largest, numbers, script};

/// Images per step, over all devices.
const BATCH: u32 = 16;
const TWO_DEVICES: &str = "two_devices";
const FIVE_VIEWS: &str = "five_views";
/// What `mulan_resnet50` changes in a step.
pub(crate) const OF_FIVE_VIEWS: &str =
    "--set=views.small=2 --set=views.cutout=1 --set=optimizer=lars --set=weight_decay_on=matrices";
const N_THREADS: &str = "2";
const PRECISIONS: [Precision; 2] = [
    Precision {
        dtype: "float32",
        cases: &[
            ("float32", "dtype=float32"),
            ("float32_libtorch_kernels", "cpu_kernels=libtorch"),
            ("float32_float_sum", "reduction=float"),
        ],
    },
    Precision {
        dtype: "bfloat16",
        cases: &[("bfloat16", "dtype=bfloat16")],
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
    /// Measure only these cases
    #[arg(long, value_delimiter = ',', value_parser = case_names())]
    cases: Vec<String>,
    /// Measure these modules of `tests/clients/backbone_modules.py` instead, as backbone files
    #[arg(long, value_delimiter = ',', conflicts_with = "cases")]
    backbones: Vec<String>,
}

fn case_names() -> Vec<&'static str> {
    let cases = PRECISIONS.iter().flat_map(|precision| precision.cases);
    cases
        .map(|(name, _)| *name)
        .chain([FIVE_VIEWS, TWO_DEVICES])
        .collect()
}

struct Precision {
    dtype: &'static str,
    /// The name of each, and its key of the recipe.
    cases: &'static [(&'static str, &'static str)],
}

/// A way to run PyTorch, with its cases in `pytorch_step.py`.
struct Peer {
    name: &'static str,
    float32: &'static str,
    bfloat16: &'static str,
}

pub(crate) fn run(runs: u32, options: &Options) -> Result<()> {
    if !options.backbones.is_empty() {
        return options
            .backbones
            .iter()
            .try_for_each(|name| race_backbone(name, options, runs));
    }

    let is_wanted = |case: &str| options.cases.is_empty() || options.cases.iter().any(|name| name == case);
    for precision in &PRECISIONS {
        let cases = Vec::from_iter(
            precision
                .cases
                .iter()
                .copied()
                .filter(|(name, _)| is_wanted(name)),
        );
        if cases.is_empty() {
            continue;
        }
        race(
            precision.dtype,
            &cases,
            options.rivals(precision, runs, &[])?,
            runs,
        )?;
    }
    if is_wanted(FIVE_VIEWS) {
        race_five_views(options, runs)?;
    }
    if !is_wanted(TWO_DEVICES) {
        return Ok(());
    }
    let apart = on_two_cores(runs, 1)?;
    let group = on_two_cores(runs, 2)?;
    let speed = numbers(&apart, "images_per_second").iter().sum();
    let line = step_line(TWO_DEVICES, &group[..1], &apart).against("two runs without an exchange", &[speed]);
    println!("{}", line.with("baseline_runs", runs));
    Ok(())
}

fn race(dtype: &str, cases: &[(&str, &str)], mut rivals: Vec<Rival>, runs: u32) -> Result<()> {
    let n_turns = if rivals.is_empty() { 1 } else { runs };
    let threads = format!("--set=threads_per_device={N_THREADS}");
    let mut ours = vec![Vec::new(); cases.len()];
    let mut peaks = Vec::new();
    for _ in 0..n_turns {
        for ((_, set), lines) in cases.iter().zip(&mut ours) {
            lines.extend(json_lines(
                measure(runs / n_turns, BATCH).args([&threads, "--set", set]),
            )?);
        }
        if !rivals.is_empty() {
            peaks.extend(json_lines(script("pytorch_peak")?.args([N_THREADS, dtype]))?);
        }
        rivals.iter_mut().try_for_each(Rival::step)?;
    }
    for ((case, _), ours) in cases.iter().zip(&ours) {
        if rivals.is_empty() {
            println!("{}", step_line(case, ours, &[]));
        }
        for rival in &rivals {
            let peak = median(&numbers(&peaks, "multiply_adds_a_second"));
            let reached = multiply_adds_a_step()? / median(&numbers(ours, "seconds"));
            let line = step_line(case, ours, &rival.steps)
                .against(rival.name, &speeds(&rival.steps))
                .with("peak_giga_multiply_adds", rounded(peak / 1e9))
                .with("of_peak", rounded(reached / peak));
            println!("{line}");
        }
    }
    Ok(())
}

fn race_five_views(options: &Options, runs: u32) -> Result<()> {
    let sets = format!("{OF_FIVE_VIEWS} --set=cpu_kernels=m2t2 --set=threads_per_device={N_THREADS}");
    let mut rivals = options.rivals(&PRECISIONS[0], runs, &["--five-views"])?;
    let mut ours = Vec::new();
    for _ in 0..runs {
        ours.extend(json_lines(measure(1, BATCH).args(sets.split(' ')))?);
        rivals.iter_mut().try_for_each(Rival::step)?;
    }

    if rivals.is_empty() {
        println!("{}", step_line(FIVE_VIEWS, &ours, &[]));
    }
    for rival in &rivals {
        let line = step_line(FIVE_VIEWS, &ours, &rival.steps);
        println!("{}", line.against(rival.name, &speeds(&rival.steps)));
    }
    Ok(())
}

/// Computes in float32. The built-in ResNet-18 is a further rival of its module.
fn race_backbone(name: &str, options: &Options, runs: u32) -> Result<()> {
    let folder = tempfile::tempdir()?;
    let file = folder.path().join(name);
    json_lines(
        script("pytorch_step")?
            .args(["--backbone", name, "--save"])
            .arg(&file),
    )?;

    let threads = format!("--set=threads_per_device={N_THREADS}");
    let step =
        |network: &str| json_lines(measure(1, BATCH).args([&threads, "--set=cpu_kernels=m2t2", network]));
    let mut rivals = options.rivals(&PRECISIONS[0], runs, &["--backbone", name, "--backward-per-view"])?;
    let mut ours = Vec::new();
    let mut built_in = Vec::new();
    for _ in 0..runs {
        ours.extend(step(&format!("--init={}", file.display()))?);
        if name == "resnet18" {
            built_in.extend(step("--set=arch=resnet18")?);
        }
        rivals.iter_mut().try_for_each(Rival::step)?;
    }

    let mut others = Vec::from_iter(rivals.iter().map(|rival| (rival.name, &rival.steps)));
    if !built_in.is_empty() {
        others.push(("the built-in network", &built_in));
    }
    if others.is_empty() {
        println!("{}", step_line(name, &ours, &[]));
    }
    for (other, theirs) in others {
        println!(
            "{}",
            step_line(name, &ours, theirs).against(other, &speeds(theirs))
        );
    }
    Ok(())
}

impl Options {
    fn rivals(&self, precision: &Precision, runs: u32, more: &[&str]) -> Result<Vec<Rival>> {
        let peers = PEERS
            .iter()
            .filter(|peer| self.against.iter().any(|name| name == peer.name));
        peers.map(|peer| peer.start(precision, runs, more)).collect()
    }
}

impl Peer {
    fn start(&self, precision: &Precision, runs: u32, more: &[&str]) -> Result<Rival> {
        let case = if precision.dtype == "float32" {
            self.float32
        } else {
            self.bfloat16
        };
        let arguments = format!("{BATCH} 224 {N_THREADS} --steps={runs} --case={case} --in-turns");
        Rival::start(
            self.name,
            script("pytorch_step")?.args(arguments.split(' ')).args(more),
        )
    }
}

/// Counts the encoder's convolutions. The images need no gradient, but that and the heads are about 1 % each.
fn multiply_adds_a_step() -> Result<f64> {
    let recipe = resolve(RecipeSource::Preset("8x_v100_100e"), &[], None)?;
    Ok(f64::from(BATCH) * recipe.work())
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

fn speeds(lines: &[Value]) -> Vec<f64> {
    let seconds = numbers(lines, "seconds").into_iter();
    seconds.map(|seconds| f64::from(BATCH) / seconds).collect()
}

fn step_line(case: &str, ours: &[Value], theirs: &[Value]) -> Measurement {
    let [sum, exposed] = ["sum_seconds", "sum_exposed_seconds"].map(|field| median(&numbers(ours, field)));
    let flags = processor(if cfg!(target_arch = "aarch64") {
        "Features"
    } else {
        "flags"
    });
    let kinds = ["avx", "amx", "fma", "asimd", "sve"];
    let flags = flags
        .split(' ')
        .filter(|flag| kinds.iter().any(|kind| flag.starts_with(kind)));
    Measurement::new("step", case, "images/s", &speeds(ours))
        .with("cpu_flags", flags.collect::<Vec<_>>().join(" "))
        .with("peak_mib", largest(ours, "peak_mib"))
        .with("baseline_peak_mib", largest(theirs, "peak_mib"))
        .with("sum_seconds", rounded(sum))
        .with("sum_hidden", rounded(1.0 - exposed / sum))
}
