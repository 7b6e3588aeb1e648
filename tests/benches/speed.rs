//! Measures the parts of a trainer: loader, step and checkpoints.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use testbed::Binaries;
use testbed::measurement::{Measurement, median, processor, rounded};

use crate::{ROOT, baseline, json_lines, largest, numbers, of_case};

const LOADED_IMAGES: &str = "300";
/// Images per step, over all devices.
const BATCH: u32 = 16;
/// Name, recipe key and case of the baseline.
const STEP_CASES: [(&str, &str, &str); 3] = [
    ("float32", "dtype=float32", "float32"),
    ("float32_float_sum", "reduction=float", "float32"),
    ("bfloat16", "dtype=bfloat16", "bfloat16_channels_last"),
];

#[derive(clap::Args)]
pub(super) struct LoaderOptions {
    /// Photographs in a folder per class
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// First make images with the dimensions and file size of ImageNet's from them
    #[arg(long)]
    like_imagenet: bool,
    /// Also read through the cache of a bucket, whose server needs the Python of the tests
    #[arg(long)]
    bucket: bool,
    #[arg(long, value_parser = ["pillow"])]
    against: Option<String>,
}

pub(super) fn loader(folder: &Path, runs: u32, options: &LoaderOptions) -> Result<()> {
    let mut data = options
        .data
        .canonicalize()
        .with_context(|| format!("cannot read {}", options.data.display()))?;
    if options.like_imagenet {
        let photographs = std::mem::replace(&mut data, folder.join("like-imagenet"));
        json_lines(
            cargo_bench("loader")
                .arg("--like-imagenet")
                .args([&photographs, &data]),
        )?;
    }
    let ours = json_lines(
        cargo_bench("loader")
            .arg(&data)
            .args([LOADED_IMAGES, &runs.to_string()])
            .args(options.bucket.then_some("--bucket")),
    )?;
    let pillow = baseline(
        options.against.as_deref(),
        "views",
        &[&data, LOADED_IMAGES.as_ref()],
    )?;
    ensure!(
        pillow.iter().all(|line| line["images"] == ours[0]["images"]),
        "Pillow measured other files than m2t; {} must contain only .jpg files",
        data.display()
    );
    let line = |case, speed: &[f64]| {
        let line = Measurement::new("loader", case, "images/s of CPU time", speed);
        let fields = [
            "runs",
            "images",
            "milliseconds_per_image",
            "pixels_per_image",
            "bits_per_pixel",
        ];
        fields
            .iter()
            .fold(line, |line, field| line.with(field, ours[0][field].clone()))
    };
    let views = line("two_views", &numbers(&ours, "images_per_second"))
        .against("pillow", &numbers(&pillow, "median"));
    println!("{}", views.with("baseline_runs", largest(&pillow, "runs")));
    let decode = ours[0]["milliseconds_per_image"]["decode"]
        .as_f64()
        .context("decoding was not measured")?;
    println!("{}", line("floor", &[1000.0 / decode]));
    let rate = |source: &str| {
        ours[0]["sources"][source]["images_per_second"]
            .as_f64()
            .context("reading was not measured")
    };
    let in_bucket: &[&str] = if options.bucket {
        &["bucket_pack", "bucket_tar"]
    } else {
        &[]
    };
    for source in [&["folder", "tar", "zip"], in_bucket].concat() {
        let of_source = Measurement::new("loader", source, "images/s of CPU time", &[rate(source)?]);
        println!(
            "{}",
            of_source
                .with("runs", runs)
                .with(
                    "read_milliseconds",
                    ours[0]["sources"][source]["read_milliseconds"].clone()
                )
                .with("of_folder", rate(source)? / rate("folder")?)
        );
    }
    Ok(())
}

pub(super) fn checkpoint(folder: &Path, runs: u32, against: Option<&str>) -> Result<()> {
    let runs = runs.to_string();
    let ours = json_lines(cargo_bench("checkpoint").args(["--runs", &runs]).arg(folder))?;
    let state = Path::new(
        ours[0]["checkpoint"]
            .as_str()
            .context("no checkpoint was written")?,
    )
    .join(m2t_common::manifest::STATE_FILE);
    let theirs = baseline(
        against,
        "checkpoint",
        &[&state, &folder.join("baseline.pt"), runs.as_ref()],
    )?;
    for case in ["save", "load", "stall"] {
        let line = Measurement::new("checkpoint", case, "s", &numbers(&ours, case))
            .with("bytes", largest(&ours, "n_bytes"))
            .with(
                "copy_seconds",
                (case == "stall").then(|| rounded(median(&numbers(&ours, "copy")))),
            );
        println!("{}", line.against("pytorch", &numbers(&theirs, case)));
    }
    Ok(())
}

/// Returns the command for a benchmark of another crate, in the profile that `cargo xtask bench` built the programs in.
pub(super) fn cargo_bench(name: &str) -> Command {
    let profile = std::env::var("M2T_PROFILE").unwrap_or_else(|_| "release".to_owned());
    let mut cargo = testbed::cargo();
    cargo.current_dir(ROOT).args([
        "bench",
        "--quiet",
        "--workspace",
        "--profile",
        &profile,
        "--bench",
        name,
        "--",
    ]);
    cargo
}

pub(super) fn step(runs: u32, against: Option<&str>) -> Result<()> {
    let ours = |set| json_lines(measure(runs, BATCH).args(["--set", "threads_per_device=2", "--set", set]));
    // Measures m2t before and after the baseline, so that other load on the machine affects both.
    let before = STEP_CASES.map(|(_, set, _)| ours(set));
    let pytorch = baseline(against, "step", &[BATCH.to_string().as_ref()])?;
    for ((case, set, theirs), before) in STEP_CASES.into_iter().zip(before) {
        let theirs = of_case(&pytorch, theirs);
        let line = step_line(case, &[before?, ours(set)?].concat(), &theirs)
            .against("pytorch", &numbers(&theirs, "median"));
        println!("{}", line.with("baseline_runs", largest(&theirs, "runs")));
    }
    let (apart, group) = (on_two_cores(runs, 1)?, on_two_cores(runs, 2)?);
    let speed = numbers(&apart, "images_per_second").iter().sum();
    let line =
        step_line("two_devices", &group[..1], &apart).against("two runs without an exchange", &[speed]);
    println!("{}", line.with("baseline_runs", runs));
    Ok(())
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
