//! `bench warm-start`: what `m2t train DATA --init WEIGHTS` gains over the untouched weights at their best size.

use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result};
use itertools::Itertools;
use m2t_common::quality::evaluation::{EvaluationLine, Method};
use m2t_common::quality::verdict::{self, Comparison, Stage};
use m2t_common::recipe::EncoderKind;
use m2t_run_files::{Warnings, evaluations};

use testbed::measurement::{Measurement, rounded};

use crate::data_sets::DataSet;
use crate::plot::{self, Curve, Panel, Point};
use crate::programs::{self, succeed};

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Folder with train and val or test [default: clothing in M2T_SHARED/datasets, or ../shared/datasets]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Side of the images [default: the automatic recipe's]
    #[arg(long)]
    pixels: Option<u32>,
    /// Length of a run [default: the automatic recipe's]
    #[arg(long)]
    steps: Option<u32>,
    /// Pretrained weights, as for m2t train
    #[arg(long, value_name = "WEIGHTS", default_value = "timm/resnet18.a1_in1k")]
    init: String,
    #[arg(long, value_delimiter = ',', default_value = "0")]
    seeds: Vec<u32>,
    /// Draw the accuracies over the steps
    #[arg(long, value_name = "FILE.svg")]
    plot: Option<PathBuf>,
}

/// What a finished run says of itself.
struct Outcome {
    comparison: Comparison,
    curve: Curve,
    seconds: f64,
    seconds_of_evaluations: f64,
}

pub(crate) fn run(folder: &Path, options: &Options) -> Result<()> {
    let data = match &options.data {
        Some(folder) => DataSet::of_user(folder, 0)?,
        None => DataSet::clothing_split(folder)?,
    };
    let outcomes = options
        .seeds
        .iter()
        .map(|seed| train(&data, folder, options, *seed));
    let outcomes: Vec<Outcome> = outcomes.try_collect()?;
    let first = &outcomes.first().context("--seeds names no seed")?.comparison;
    let baseline = *first.baselines.first().context("the start was not evaluated")?;
    let result = first.result;
    let each = |figure: &dyn Fn(&Outcome) -> f64| outcomes.iter().map(figure).map(rounded).collect_vec();
    let gains = each(&|run| 100.0 * (run.comparison.result.score() - baseline.score()));
    let errors = each(&|run| 100.0 * run.comparison.standard_error.unwrap_or(f64::NAN));
    let line = Measurement::new("warm-start", &data.name(), "points", &gains)
        .with("init", options.init.as_str())
        .with("pixels", result.pixels)
        .with("steps", result.step.0)
        .with("start", rounded(100.0 * baseline.score()))
        .with("start_pixels", baseline.pixels)
        .with("ends", each(&|run| 100.0 * run.comparison.result.score()))
        .with("paired_errors", errors)
        .with("seconds", each(&|run| run.seconds))
        .with("seconds_of_evaluations", each(&|run| run.seconds_of_evaluations));
    println!("{line}");
    let panel = Panel {
        title: format!("{} at {} pixels", data.name(), result.pixels),
        x_label: "steps",
        y_label: plot::ACCURACY,
        curves: outcomes.into_iter().map(|run| run.curve).collect(),
        levels: vec![("pretrained weights at their best size", 100.0 * baseline.score())],
    };
    plot::write(options.plot.as_deref(), &[panel])
}

fn train(data: &DataSet, folder: &Path, options: &Options, seed: u32) -> Result<Outcome> {
    let scratch = tempfile::tempdir_in(folder)?;
    let output = scratch.path().join("run");
    let keys = [
        ("seed", Some(seed)),
        ("pixels", options.pixels),
        ("steps", options.steps),
    ];
    let sets = keys
        .iter()
        .filter_map(|(key, value)| Some(format!("{key}={}", (*value)?)));
    let began = Instant::now();
    succeed(programs::train(data, &output, &sets.collect_vec()).args(["--init", &options.init]))?;
    let seconds = began.elapsed().as_secs_f64();

    let mut warnings = Warnings::default();
    let lines = evaluations(&output, &mut warnings)?;
    let record = m2t_run_files::recipe(&output, &mut warnings);
    let recipe = record
        .and_then(|record| record.recipe)
        .context("the run has no recipe")?;
    let of_teacher =
        |line: &&EvaluationLine| (line.encoder, line.method) == (EncoderKind::Teacher, Method::Knn);
    let point = |line: &EvaluationLine| Point {
        x: line.step.0 as f64,
        y: 100.0 * line.top1,
        error: line.context.map_or(0.0, |context| 100.0 * context.standard_error),
    };
    // Each line of a step has the time of its whole evaluation.
    let last_of_steps = lines.iter().rev().unique_by(|line| line.step);
    Ok(Outcome {
        comparison: verdict::compare(&lines, &recipe, Stage::Ended).context("the run has no accuracy")?,
        curve: Curve {
            name: format!("seed {seed}"),
            points: lines.iter().filter(of_teacher).map(point).collect(),
        },
        seconds,
        seconds_of_evaluations: last_of_steps.map(|line| line.seconds).sum(),
    })
}
