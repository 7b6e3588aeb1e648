//! Measures the parts of a trainer: loader and checkpoints.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use testbed::measurement::{Measurement, median, rounded};

use crate::{ROOT, baseline, json_lines, largest, numbers};

const LOADED_IMAGES: &str = "300";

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
    let by_views = ours[0]["by_views"]
        .as_array()
        .context("five views were not measured")?;
    let five = Measurement::new(
        "loader",
        "five_views",
        "images/s of CPU time",
        &numbers(by_views, "five"),
    );
    println!("{}", five.against("two views", &numbers(by_views, "two")));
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
    camera(&data, &folder.join("camera"), options.against.as_deref())
}

fn camera(photographs: &Path, folder: &Path, against: Option<&str>) -> Result<()> {
    let ours = json_lines(cargo_bench("loader").arg("--camera").args([photographs, folder]))?;
    let pillow = baseline(against, "camera", &[&folder.join("large")])?;

    for epoch in ours[0].as_array().context("no epoch was measured")? {
        let case = epoch["case"].as_str().unwrap_or_default();
        let line = Measurement::new(
            "loader",
            case,
            "images/s of CPU time",
            epoch["images_per_second"].as_f64().as_slice(),
        );
        println!(
            "{}",
            line.with("peak_mib", epoch["peak_mib"].clone())
                .against("pillow", &numbers(&pillow, "median"))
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
    .join(m2t_common::protocol::manifest::STATE_FILE);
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
