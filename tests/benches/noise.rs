//! `bench noise`: how far the teacher's targets lie from those under the statistics of a large batch.

use std::path::PathBuf;

use anyhow::Result;
use serde_json::Value;
use testbed::measurement::{Mean, Measurement, rounded};

use crate::plot::{self, Curve, Panel, Point};
use crate::speed::cargo_bench;
use crate::{json_lines, numbers};

const IMAGES_PER_RANK: [u32; 4] = [2, 4, 8, 32];
const WEIGHTS: [f64; 5] = [0.05, 0.25, 0.5, 0.75, 1.0];

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Output folders of trained runs, or their checkpoints
    #[arg(required = true, value_name = "RUN")]
    checkpoints: Vec<PathBuf>,
    /// Their training images
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// Draw the noise over the weight of the batch
    #[arg(long, value_name = "FILE.svg")]
    plot: Option<PathBuf>,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let mut lines = Vec::new();
    for checkpoint in &options.checkpoints {
        let mut command = cargo_bench("noise");
        command.args([checkpoint.canonicalize()?, options.data.canonicalize()?]);
        command.args(IMAGES_PER_RANK.map(|n| format!("--images-per-rank={n}")));
        lines.extend(json_lines(
            command.args(WEIGHTS.map(|weight| format!("--weight={weight}"))),
        )?);
    }
    let curve = |n_images: u32| Curve {
        name: format!("{n_images} images a rank"),
        points: WEIGHTS
            .into_iter()
            .map(|weight| report(&lines, n_images, weight))
            .collect(),
    };
    let panel = Panel {
        title: "Noise of the teacher's targets".to_owned(),
        x_label: "weight of the batch in the statistics",
        y_label: "squared error over variance",
        curves: IMAGES_PER_RANK.into_iter().map(curve).collect(),
        levels: Vec::new(),
    };
    plot::write(options.plot.as_deref(), &[panel])
}

/// Prints the mean over the checkpoints, and returns it.
fn report(lines: &[Value], n_images: u32, weight: f64) -> Point {
    let mut own = lines.to_vec();
    own.retain(|line| line["images_per_rank"] == n_images && line["weight"] == weight);
    let noise = numbers(&own, "noise");
    let mean = Mean::of(&noise);
    let line = Measurement::new("noise", "targets", "share of the variance", &noise)
        .with("images_per_rank", n_images)
        .with("weight", weight)
        .with("mean", rounded(mean.value))
        .with("error", mean.standard_error.map(rounded));
    println!("{line}");
    Point {
        x: weight,
        y: mean.value,
        error: mean.standard_error.unwrap_or(0.0),
    }
}
