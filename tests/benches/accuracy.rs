//! `bench accuracy`: k-NN accuracy over the time of training from random weights.

mod lightly;
mod simclr;

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use testbed::measurement::{Measurement, rounded};

use crate::data_sets::DataSet;
use crate::plot::{self, Curve, Panel, Point};
use crate::programs::{self, KEEP_ALL, succeed};

/// Checkpoints of a run that are measured.
const N_POINTS: usize = 4;
const CIFAR10_EPOCHS: u32 = 5;
const CLOTHING_EPOCHS: u32 = 25;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Folder with train and val or test [default: cifar10 and clothing in M2T_SHARED/datasets, or ../shared/datasets]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Length of the run on --data [default: the automatic recipe's; 4 against simclr]
    #[arg(long, value_name = "N", requires = "data")]
    epochs: Option<u32>,
    /// Merge the training and held-out images, and hold out each of N parts once; 0: classify the held-out images
    #[arg(
        long,
        value_name = "N",
        default_value_t = 0,
        requires = "data",
        conflicts_with = "against"
    )]
    folds: u32,
    #[arg(long, value_parser = ["lightly", "simclr"])]
    against: Option<String>,
    #[command(flatten)]
    race: lightly::RaceOptions,
    #[arg(long, default_value_t = 1)]
    seed: u32,
    /// Override a key of the recipe; may be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Draw the accuracies over time
    #[arg(long, value_name = "FILE.svg")]
    plot: Option<PathBuf>,
}

pub(crate) fn run(folder: &Path, options: &Options) -> Result<()> {
    match options.against.as_deref() {
        Some("simclr") => return simclr::race(folder, options),
        Some(_) => {
            let is_plain = options.epochs.is_none() && options.set.is_empty() && options.plot.is_none();
            ensure!(
                is_plain,
                "--against lightly takes neither --epochs, --set nor --plot"
            );
            return lightly::race(options.data.as_deref(), &options.race);
        }
        None => {}
    }

    let data = match &options.data {
        Some(data) => DataSet::of_user(data, options.folds)?,
        None => DataSet::cifar10(folder)?,
    };
    let panels = if options.data.is_some() {
        vec![automatic(folder, &data, options.epochs, options)?]
    } else {
        vec![
            automatic(folder, &data, Some(CIFAR10_EPOCHS), options)?,
            automatic(folder, &DataSet::clothing()?, Some(CLOTHING_EPOCHS), options)?,
        ]
    };
    plot::write(options.plot.as_deref(), &panels)
}

/// Trains as a user does, and compares with the features that need no training.
fn automatic(folder: &Path, data: &DataSet, n_epochs: Option<u32>, options: &Options) -> Result<Panel> {
    let run = folder.join(format!("{}-run", data.name()));
    let seed = options.seed;
    let mut sets = vec![format!("seed={seed}"), KEEP_ALL.to_owned()];
    sets.extend(options.set.iter().cloned());
    sets.extend(n_epochs.map(|n_epochs| format!("epochs={n_epochs}")));
    let began = SystemTime::now();
    succeed(&mut programs::train(data, &run, &sets))?;
    let seconds = began.elapsed()?.as_secs();
    let curve = Curve::of_run("m2t train", &run, began, |checkpoint| {
        programs::accuracy("knn", checkpoint, data, &[])
    })?;
    let random = programs::accuracy("knn", &run, data, &["--side=random"])?.top1;
    let pixels = programs::accuracy("knn", &run, data, &["--side=pixels"])?.top1;
    let line = curve
        .line(&data.name())
        .with("epochs", n_epochs)
        .with("seconds", seconds);
    println!("{}", line.with("random", random).with("raw_pixels", pixels));
    Ok(Panel {
        title: data.name(),
        x_label: "minutes",
        y_label: plot::ACCURACY,
        curves: vec![curve],
        levels: vec![("random encoder", random), ("raw pixels", pixels)],
    })
}

/// How the accuracy of a run rose. Such a curve has at least one point; `x` is in minutes since the command began.
impl Curve {
    /// Measures evenly spaced checkpoints of a finished run, and its last.
    fn of_run(
        name: &str,
        run: &Path,
        began: SystemTime,
        measure: impl Fn(&Path) -> Result<programs::Accuracy>,
    ) -> Result<Self> {
        let checkpoints = programs::checkpoints(run)?;
        let mut counts: Vec<usize> = (1..=N_POINTS)
            .map(|point| (point * checkpoints.len()).div_ceil(N_POINTS))
            .collect();
        counts.dedup();
        let mut points = Vec::new();
        for count in counts {
            let checkpoint = checkpoints[..count].last().context("the run has no checkpoint")?;
            let minutes = checkpoint.written_at.duration_since(began)?.as_secs_f64() / 60.0;
            points.push(measure(&checkpoint.folder)?.at(minutes));
        }
        Ok(Self {
            name: name.to_owned(),
            points,
        })
    }

    fn end(&self) -> Point {
        *self.points.last().expect("a curve has a point")
    }

    /// Returns pairs of seconds and accuracy.
    fn pairs(&self) -> Vec<(f64, f64)> {
        self.points
            .iter()
            .map(|point| (rounded(60.0 * point.x), point.y))
            .collect()
    }

    fn line(&self, case: &str) -> Measurement {
        Measurement::new("accuracy", case, "%", &[self.end().y])
            .with("standard_error", rounded(self.end().error))
            .with("curve", json!(self.pairs()))
    }
}
