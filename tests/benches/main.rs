//! `cargo xtask bench NAME`: measures the real programs, and prints one line of JSON per result.
//!
//! All other output goes to standard error. A slow result is not a failure.

#![expect(clippy::print_stdout, reason = "the results go to standard output")]

mod accuracy;
mod bucket;
mod busy;
mod claim;
mod command;
mod data_sets;
mod distill;
mod duplicates;
mod elastic;
mod elastic_accuracy;
mod gpu_counts;
mod index;
mod initialisation;
mod inputs;
mod interfaces;
mod labels;
mod network;
mod noise;
mod pictures;
mod plot;
mod programs;
mod recovery;
mod rival;
mod scale;
mod series;
mod speed;
mod step;
mod sum_accuracy;
mod transfer;
mod verification;
mod warm_start;

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use anyhow::{Context, Result, ensure};
use clap::{Parser, Subcommand, value_parser};
use serde_json::Value;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

#[derive(Parser)]
#[command(bin_name = "cargo xtask bench", after_help = include_str!("help.txt"))]
struct Options {
    #[command(subcommand)]
    benchmark: Benchmark,
    /// Measure each case N times; the result is the median
    #[arg(long, global = true, value_name = "N", default_value_t = 10, value_parser = value_parser!(u32).range(1..=1000))]
    runs: u32,
    /// Measure torchrun and torchft N times; each time takes a minute or more
    #[arg(long, global = true, value_name = "N", default_value_t = 1, value_parser = value_parser!(u32).range(1..=100))]
    baseline_runs: u32,
}

#[derive(Subcommand)]
enum Benchmark {
    /// Time from a fault to the next step
    Recovery {
        #[arg(long, value_delimiter = ',', default_value = "trainer,daemon,cut")]
        cases: Vec<recovery::Case>,
        #[arg(long, value_delimiter = ',', value_parser = recovery::PEERS)]
        against: Vec<String>,
    },
    /// Time from the start of a daemon to the first step
    Launch {
        #[arg(long, value_delimiter = ',', value_parser = recovery::PEERS)]
        against: Vec<String>,
    },
    /// Speed with lost and slow devices, with fixed ranks and with elastic batches
    Elastic(elastic::Options),
    /// Step on two machines behind a slow or a distant link, beside DDP
    Network(network::Options),
    /// Cost of the coordinator for 128 to 1,024 simulated devices
    Scale(scale::Options),
    /// Decoding an image and making its two views
    Loader(speed::LoaderOptions),
    /// Indexing a tar of tars
    Index,
    /// Growth of the time and memory for reading tables, lists and trees
    Inputs,
    /// Fetching and listing data in a distant bucket
    Bucket,
    /// Recall and cost of the search for duplicates
    Duplicates(duplicates::Options),
    /// Training step
    Step(step::Options),
    /// Whole commands: the README's distillation, and m2t knn
    Command(command::Options),
    /// Commands and Python functions around training, beside what a user would write
    Interfaces(interfaces::Options),
    /// Speed of a run beside a busy process
    Busy,
    /// Cost of the steps that a second device computes again
    Verification,
    /// Saving and loading the training state
    Checkpoint {
        #[arg(long, value_parser = ["pytorch"])]
        against: Option<String>,
    },
    /// Sending and fetching a checkpoint without a shared disk
    Transfer(transfer::Options),
    /// Operations, host reads and copied bytes of a step on a GPU
    GpuCounts(gpu_counts::Options),
    /// Gain in k-NN accuracy over pretrained weights, with the automatic recipe
    WarmStart(warm_start::Options),
    /// k-NN accuracy over the cost of an image, of distilled encoders, their start and their teacher
    Distill(distill::Options),
    /// k-NN accuracy over the time of training from random weights
    Accuracy(accuracy::Options),
    /// Accuracy of short runs from cosine filters and Dirac blocks, against random filters
    Initialisation(initialisation::Options),
    /// k-NN accuracy of elastic runs that keep losing and regaining machines
    ElasticAccuracy(elastic_accuracy::Options),
    /// k-NN accuracy with gradients summed in 16 bits, against 64
    SumAccuracy(sum_accuracy::Options),
    /// Accuracy over the number of labels, with random and with chosen images
    Labels(labels::Options),
    /// Momentum statistics against synchronised and per-rank BatchNorm
    Claim(claim::Options),
    /// Screenshots for the manual
    Pictures(pictures::Options),
    /// Noise of the teacher's targets, by images per rank and by the weight of the batch
    Noise(noise::Options),
}

fn main() -> ExitCode {
    // Cargo adds this option.
    let options = Options::parse_from(std::env::args_os().filter(|argument| argument != "--bench"));
    run(options).map_or_else(
        |error| {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        },
        |()| ExitCode::SUCCESS,
    )
}

fn run(options: Options) -> Result<()> {
    // Cargo starts a benchmark in the folder of its package, but relative paths are the user's.
    std::env::set_current_dir(std::env::var_os("PWD").map_or(ROOT.into(), PathBuf::from))?;
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
    let folder = folder.path();
    let runs = options.runs;
    match options.benchmark {
        Benchmark::Recovery { cases, against } => {
            let peers = recovery::of_peers(&against, &cases, options.baseline_runs)?;
            cases
                .iter()
                .try_for_each(|case| recovery::recovery(folder, *case, runs, &peers))
        }
        Benchmark::Launch { against } => {
            let peers = recovery::of_peers(&against, &[], options.baseline_runs)?;
            recovery::launch(folder, runs, &peers);
            Ok(())
        }
        Benchmark::Elastic(options) => elastic::run(folder, runs, &options),
        Benchmark::Network(options) => network::run(folder, runs, &options),
        Benchmark::Scale(options) => scale::run(runs, &options),
        Benchmark::Loader(options) => speed::loader(folder, runs, &options),
        Benchmark::Index => index::run(folder, runs),
        Benchmark::Inputs => inputs::run(folder, runs),
        Benchmark::Bucket => bucket::run(folder, runs),
        Benchmark::Duplicates(options) => duplicates::run(folder, &options),
        Benchmark::Step(options) => step::run(runs, &options),
        Benchmark::Command(options) => command::run(folder, &options),
        Benchmark::Interfaces(options) => interfaces::run(folder, runs, &options),
        Benchmark::Checkpoint { against } => speed::checkpoint(folder, runs, against.as_deref()),
        Benchmark::Transfer(options) => transfer::run(runs, &options),
        Benchmark::GpuCounts(options) => gpu_counts::run(folder, &options),
        Benchmark::WarmStart(options) => warm_start::run(folder, &options),
        Benchmark::Distill(options) => distill::run(folder, runs, &options),
        Benchmark::Accuracy(options) => accuracy::run(folder, &options),
        Benchmark::Initialisation(options) => initialisation::run(&options),
        Benchmark::ElasticAccuracy(options) => elastic_accuracy::run(folder, &options),
        Benchmark::SumAccuracy(options) => sum_accuracy::run(folder, &options),
        Benchmark::Labels(options) => labels::run(folder, runs, &options),
        Benchmark::Claim(options) => claim::run(&options),
        Benchmark::Pictures(options) => pictures::run(folder, &options),
        Benchmark::Noise(options) => noise::run(&options),
        Benchmark::Verification => verification::run(folder, runs),
        Benchmark::Busy => busy::run(folder, runs),
    }
}

/// Runs `tests/baselines/SYSTEM_TASK.py` if a system is given, and returns its results.
fn baseline(system: Option<&str>, task: &str, arguments: &[&Path]) -> Result<Vec<Value>> {
    let Some(system) = system else {
        return Ok(Vec::new());
    };
    json_lines(script(&format!("{system}_{task}"))?.args(arguments))
}

/// Returns the command for `tests/baselines/NAME.py`.
fn script(name: &str) -> Result<Command> {
    eprintln!("running {name}.py, which can take some minutes");
    let script = format!("{ROOT}/tests/baselines/{name}.py");
    let mut python = testbed::python(script.as_ref()).context("the baseline needs Python")?;
    python.env_remove("OMP_NUM_THREADS");
    Ok(python)
}

fn json_lines(command: &mut Command) -> Result<Vec<Value>> {
    let output = command.stderr(Stdio::inherit()).output()?;
    ensure!(output.status.success(), "{command:?} failed ({})", output.status);
    let lines = serde_json::Deserializer::from_slice(&output.stdout).into_iter();
    lines
        .collect::<Result<_, _>>()
        .with_context(|| format!("{command:?} did not print JSON"))
}

fn of_case(lines: &[Value], case: &str) -> Vec<Value> {
    lines
        .iter()
        .filter(|line| line["case"] == case)
        .cloned()
        .collect()
}

/// Collects the values of a field that holds a number or a list of numbers.
fn numbers(lines: &[Value], field: &str) -> Vec<f64> {
    let values = lines.iter().flat_map(|line| match &line[field] {
        Value::Array(values) => values.as_slice(),
        value => std::slice::from_ref(value),
    });
    values.filter_map(Value::as_f64).collect()
}

fn largest(lines: &[Value], field: &str) -> Option<u64> {
    lines.iter().filter_map(|line| line[field].as_u64()).max()
}
