//! Accuracy over time of the automatic recipe, of Momentum² Teacher and of lightly's SimCLR: the same network and
//! epochs, each run on one core.

use std::path::Path;

use anyhow::{Context, Result};
use itertools::Itertools;
use m2t_run_files::Warnings;
use serde_json::Value;

use super::{N_POINTS, Options};
use crate::data_sets::DataSet;
use crate::plot::{self, Curve, Panel, Point};
use crate::programs::{self, KEEP_ALL};
use crate::{json_lines, script};

const EPOCHS: u32 = 4;
const ONE_CORE: [&str; 5] = [
    "threads_per_device=1",
    "run.loader_threads=1",
    "run.evaluate=off",
    "run.measured_images=0",
    KEEP_ALL,
];

struct Race<'a> {
    data: DataSet,
    options: &'a Options,
    n_epochs: u32,
}

pub(super) fn race(folder: &Path, options: &Options) -> Result<()> {
    let data = options.data.as_deref().context("--against simclr needs --data")?;
    let race = Race {
        data: DataSet::of_user(data, 0)?,
        options,
        n_epochs: options.epochs.unwrap_or(EPOCHS),
    };

    let run = folder.join("automatic");
    let curves = vec![
        race.ours("m2t, automatic recipe", &run, &[])?,
        race.ours(
            "m2t, Momentum² Teacher",
            &folder.join("distance"),
            &["loss=distance"],
        )?,
        race.lightly(&run)?,
    ];
    let random = programs::accuracy_on(1, "knn", &run, &race.data, &["--side=random"])?.top1;

    for (case, curve) in ["automatic", "distance", "simclr"].into_iter().zip(&curves) {
        println!(
            "{}",
            curve
                .line(case)
                .with("epochs", race.n_epochs)
                .with("random", random)
        );
    }
    let panel = Panel {
        title: format!("{}, from random weights", race.data.name()),
        x_label: "minutes of one core",
        y_label: plot::ACCURACY,
        curves,
        levels: vec![("before training", random)],
    };
    plot::write(options.plot.as_deref(), &[panel])
}

impl Race<'_> {
    /// Returns the numbers of epochs after which each side is measured.
    fn measured_epochs(&self) -> Vec<usize> {
        let all = (1..=N_POINTS).map(|point| (point * self.n_epochs as usize).div_ceil(N_POINTS));
        all.dedup().collect()
    }

    fn ours(&self, name: &str, run: &Path, keys: &[&str]) -> Result<Curve> {
        let mut sets = vec![
            format!("seed={}", self.options.seed),
            format!("epochs={}", self.n_epochs),
        ];
        sets.extend(ONE_CORE.iter().chain(keys).map(ToString::to_string));
        sets.extend(self.options.set.iter().cloned());
        let seconds = programs::cpu_seconds(programs::train(&self.data, run, &sets).args(["-d", "cpu:1"]))?;

        // Each epoch ends with a checkpoint, and all epochs take the same work.
        let checkpoints = programs::checkpoints(run)?;
        let mut points = Vec::new();
        for n_epochs in self.measured_epochs() {
            let checkpoint = checkpoints
                .get(n_epochs - 1)
                .context("an epoch has no checkpoint")?;
            let minutes = seconds / 60.0 * n_epochs as f64 / f64::from(self.n_epochs);
            points.push(programs::accuracy_on(1, "knn", &checkpoint.folder, &self.data, &[])?.at(minutes));
        }

        let name = name.to_owned();
        Ok(Curve { name, points })
    }

    /// Trains with the network, size and batch of m2t's `run`.
    fn lightly(&self, run: &Path) -> Result<Curve> {
        let record = m2t_run_files::recipe(run, &mut Warnings::default());
        let recipe = record
            .and_then(|record| record.recipe)
            .context("the run has no recipe")?;

        let mut lightly = script("lightly_simclr")?;
        lightly
            .arg(self.data.folder.join("train"))
            .arg(self.data.held_out()?);
        lightly.args([
            format!("--epochs={}", self.n_epochs),
            format!("--seed={}", self.options.seed),
            format!("--channels={}", recipe.model.channels),
            format!("--pixels={}", recipe.training.pixels),
            format!("--batch={}", recipe.global_batch()),
        ]);
        lightly.args(self.measured_epochs().iter().map(|n| format!("--measure={n}")));

        let points: Option<_> = json_lines(&mut lightly)?.iter().map(point_of).collect();
        Ok(Curve {
            name: "lightly, SimCLR".to_owned(),
            points: points.context("lightly printed no accuracy")?,
        })
    }
}

fn point_of(line: &Value) -> Option<Point> {
    Some(Point {
        x: line["cpu_seconds"].as_f64()? / 60.0,
        y: line["top1"].as_f64()?,
        error: line["standard_error"].as_f64()?,
    })
}
