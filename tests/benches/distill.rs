//! `bench distill`: accuracy over the cost of an image, of distilled encoders and of what a user has without them.

use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result};
use itertools::Itertools;
use m2t_common::Recipe;
use testbed::Binaries;
use testbed::measurement::{Measurement, n_cores, rounded};

use crate::data_sets::DataSet;
use crate::plot::{self, Curve, Panel, Point};
use crate::programs::{self, succeed};
use crate::{json_lines, numbers, script};

/// The step of the automatic recipe on a CPU, with DINOv2-S as the teacher.
const BATCH: u32 = 32;
const PIXELS: u32 = 128;
const WIDTH: u32 = 384;
/// Steps of one side before it is the other's turn.
const STEPS_A_TURN: u32 = 5;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Folder with train and val or test [default: clothing in M2T_SHARED/datasets, or ../shared/datasets]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Pretrained weights, as for m2t train
    #[arg(long, value_name = "WEIGHTS", default_value = "timm/resnet18.a1_in1k")]
    init: String,
    /// The frozen teacher, as for m2t train
    #[arg(long, value_name = "MODEL", default_value = "facebook/dinov2-small")]
    distill: String,
    #[arg(long, value_delimiter = ',', default_value = "0,1,2")]
    seeds: Vec<u32>,
    /// Keep the runs in this folder, and continue or reuse those that it has
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
    /// Time the step against tuned eager PyTorch, instead of measuring accuracies
    #[arg(long, value_parser = ["pytorch"])]
    against: Option<String>,
    /// Draw the accuracies over the cost of an image
    #[arg(long, value_name = "FILE.svg")]
    plot: Option<PathBuf>,
}

pub(crate) fn run(folder: &Path, runs: u32, options: &Options) -> Result<()> {
    if options.against.is_some() {
        return race(runs);
    }
    let data = match &options.data {
        Some(folder) => DataSet::of_user(folder, 0)?,
        None => DataSet::clothing_split(folder)?,
    };
    let (recipe, distilled) = distil(&data, options.keep.as_deref().unwrap_or(folder), options)?;
    let mut untouched = Vec::new();
    for pixels in [recipe.training.pixels, recipe.run.weights_pixels]
        .into_iter()
        .dedup()
    {
        untouched.push(judge(
            &data,
            &options.init,
            pixels,
            recipe.model.multiply_adds(pixels),
        )?);
    }
    let pixels = recipe.training.distill.context("the run did not distil")?.pixels;
    let teacher = judge(&data, &options.distill, pixels, recipe.run.distill_multiply_adds)?;
    let curves = [
        ("distilled", vec![distilled]),
        ("untouched weights", untouched),
        ("teacher", vec![teacher]),
    ];
    let panel = Panel {
        title: data.name(),
        x_label: "G multiply-adds an image",
        y_label: plot::ACCURACY,
        curves: curves
            .map(|(name, points)| Curve {
                name: name.to_owned(),
                points,
            })
            .into(),
        levels: Vec::new(),
    };
    plot::write(options.plot.as_deref(), &[panel])
}

/// Trains a run for each seed. Returns their recipe, and their mean accuracy.
fn distil(data: &DataSet, folder: &Path, options: &Options) -> Result<(Recipe, Point)> {
    let (mut accuracies, mut seconds, mut recipe) = (Vec::new(), Vec::new(), None);
    for seed in &options.seeds {
        let output = folder.join(format!("seed-{seed}"));
        let mut train = programs::train(data, &output, &[format!("seed={seed}")]);
        let began = Instant::now();
        succeed(train.args(["--init", &options.init, "--distill", &options.distill]))?;
        seconds.push(rounded(began.elapsed().as_secs_f64()));
        accuracies.push(programs::accuracy("knn", &output, data, &[])?);
        recipe = m2t_run_files::checkpoint_recipe(&output);
    }
    let recipe = recipe.context("--seeds names no seed")?;
    let top1 = accuracies.iter().map(|accuracy| accuracy.top1).collect_vec();
    let cost = recipe.model.multiply_adds(recipe.training.pixels);
    let mut point = accuracies[0].at(cost / 1e9);
    point.y = top1.iter().sum::<f64>() / top1.len() as f64;
    let line = line("distilled", &top1, recipe.training.pixels, point);
    println!(
        "{}",
        line.with("by_seed", top1)
            .with("mean", rounded(point.y))
            .with("seconds", seconds)
    );
    Ok((recipe, point))
}

fn judge(data: &DataSet, model: &str, pixels: u32, multiply_adds: f64) -> Result<Point> {
    let accuracy = programs::accuracy("knn", Path::new(model), data, &["--pixels", &pixels.to_string()])?;
    let point = accuracy.at(multiply_adds / 1e9);
    println!("{}", line(model, &[accuracy.top1], pixels, point));
    Ok(point)
}

fn line(case: &str, top1: &[f64], pixels: u32, point: Point) -> Measurement {
    Measurement::new("distill", case, "%", top1)
        .with("pixels", pixels)
        .with("giga_multiply_adds", rounded(point.x))
        .with("standard_error", point.error)
}

/// The speed of a shared machine changes from one minute to the next, so the sides take turns.
fn race(runs: u32) -> Result<()> {
    let dtype = if std::arch::is_x86_feature_detected!("avx512bf16") {
        "bfloat16"
    } else {
        "float32"
    };
    let n_threads = n_cores();
    let keys = format!(
        "arch=resnet18 hidden_dim=1024 low_dim={WIDTH} pixels={PIXELS} distill.pixels=224 encoder_statistics=fixed \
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
