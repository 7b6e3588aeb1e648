//! The race against lightly's BYOL: one network on the same cores, one side after the other.

use std::path::Path;
use std::time::SystemTime;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use testbed::measurement::{n_cores, rounded, time_to_reach};

use super::{N_POINTS, Options};
use crate::data_sets::DataSet;
use crate::plot::{Curve, Panel, Point};
use crate::programs::{self, KEEP_ALL, succeed};
use crate::{json_lines, largest, script};

/// As in lightly's benchmark.
const KNN: [&str; 2] = ["--k=200", "--temperature=0.1"];
const THEIR_BATCH: u64 = 128;
const OUR_BATCH: u64 = 64;

struct Race<'a> {
    folder: &'a Path,
    data: &'a DataSet,
    options: &'a Options,
}

/// m2t first takes as many steps as lightly did, with its settings. Then it trains by the automatic recipe, on as many
/// images as that run took in half of lightly's time.
pub(super) fn race(folder: &Path, data: &DataSet, options: &Options) -> Result<Panel> {
    let race = Race {
        folder,
        data,
        options,
    };
    let lines = race.baseline()?;
    let theirs = Curve {
        name: "lightly".to_owned(),
        points: lines
            .iter()
            .map(point_of)
            .collect::<Option<_>>()
            .context("lightly printed no accuracy")?,
    };
    let n_steps = largest(&lines, "step").context("lightly took no step")?;
    let matched = race.train("m2t, lightly's settings", "lightly_cifar10", THEIR_BATCH, n_steps)?;
    report("matched", &matched, &theirs, n_steps);
    let n_images = (n_steps * THEIR_BATCH) as f64 * theirs.end().x / 2.0 / matched.end().x;
    let n_steps = (n_images as u64).div_ceil(OUR_BATCH);
    let automatic = race.train("m2t, automatic recipe", "automatic", OUR_BATCH, n_steps)?;
    report("automatic", &automatic, &theirs, n_steps);
    Ok(Panel {
        title: format!("{}, ResNet-18 with {} channels", data.name(), options.channels),
        x_label: "minutes",
        curves: vec![automatic, theirs, matched],
        levels: Vec::new(),
    })
}

fn point_of(line: &Value) -> Option<Point> {
    Some(Point {
        x: line["seconds"].as_f64()? / 60.0,
        top1: line["top1"].as_f64()?,
        error: line["standard_error"].as_f64()?,
    })
}

fn report(case: &str, ours: &Curve, theirs: &Curve, n_steps: u64) {
    let goal = theirs.end();
    let seconds = time_to_reach(&ours.pairs(), goal.top1);
    let line = ours
        .line(case)
        .against("lightly", &[goal.top1])
        .with("steps", n_steps)
        .with("baseline_curve", json!(theirs.pairs()))
        .with("seconds_to_baseline", seconds.map(rounded))
        .with(
            "time_ratio",
            seconds.map(|seconds| rounded(60.0 * goal.x / seconds)),
        );
    println!("{line}");
}

impl Race<'_> {
    fn baseline(&self) -> Result<Vec<Value>> {
        let Options {
            seconds,
            channels,
            seed,
            ..
        } = self.options;
        let mut lightly = script("lightly_accuracy")?;
        lightly
            .arg(self.data.folder.join("train"))
            .arg(self.data.held_out()?);
        let options = format!("--seconds={seconds} --channels={channels} --seed={seed} --points={N_POINTS}");
        json_lines(lightly.args(options.split(' ')))
    }

    fn train(&self, name: &'static str, recipe: &str, batch: u64, n_steps: u64) -> Result<Curve> {
        let Options { channels, seed, .. } = self.options;
        let network = format!("arch=resnet18 stem=small channels={channels} pixels=32 dtype=float32");
        let length = format!("batch={batch} steps={n_steps} seed={seed}");
        let threads = format!("threads_per_device={} run.evaluate=off", n_cores());
        let checkpoints = format!(
            "run.checkpoint_every={} {KEEP_ALL}",
            n_steps.div_ceil(N_POINTS as u64)
        );
        let sets = [network, length, threads, checkpoints].join(" ");
        let sets: Vec<String> = sets.split(' ').map(str::to_owned).collect();
        let run = self.folder.join(recipe);
        let began = SystemTime::now();
        succeed(programs::train(self.data, &run, &sets).args(["-d", "cpu:1", "-f", recipe]))?;
        Curve::of_run(name, &run, began, |checkpoint| {
            programs::accuracy("knn", checkpoint, self.data, &KNN)
        })
    }
}
