//! `bench distill`: accuracy over the cost of an image, of distilled encoders and of what a user has without them.

mod agreement;
mod figures;
mod race;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result};
use itertools::Itertools;
use m2t_common::Recipe;
use m2t_common::evaluation::EncoderKind;
use m2t_run_files::EVALUATIONS;
use testbed::measurement::rounded;

use crate::data_sets::DataSet;
use crate::plot::{self, Curve, Panel, Point};
use crate::programs::{self, succeed};
use figures::{Figures, Judge};

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Folder with train and val or test; may be given several times [default: clothing, bloodcells and aerial in
    /// M2T_SHARED/datasets, or ../shared/datasets]
    #[arg(long, value_name = "DIR")]
    data: Vec<PathBuf>,
    /// Pretrained weights, as for m2t train
    #[arg(long, value_name = "WEIGHTS", default_value = "timm/resnet18.a1_in1k")]
    init: String,
    /// The frozen teacher, as for m2t train
    #[arg(long, value_name = "MODEL", default_value = "facebook/dinov2-small")]
    distill: String,
    /// Change a key of the automatic recipe, such as pixels=64; may be given several times
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    #[arg(long, value_delimiter = ',', default_value = "0,1,2")]
    seeds: Vec<u32>,
    /// Keep the runs and the teacher's features in this folder, and continue or reuse those that it has
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
    /// Time the step against tuned eager PyTorch, instead of measuring accuracies
    #[arg(long, value_parser = ["pytorch"])]
    against: Option<String>,
    /// Draw the accuracies over the cost of an image
    #[arg(long, value_name = "FILE.svg")]
    plot: Option<PathBuf>,
}

/// The runs on one data set, with one teacher and one start.
struct Study<'a> {
    options: &'a Options,
    data: &'a DataSet,
    /// Has what the runs share: the teacher's features, and the first run's evaluations of teacher and start.
    folder: &'a Path,
    judge: Judge<'a>,
}

pub(crate) fn run(scratch: &Path, runs: u32, options: &Options) -> Result<()> {
    if options.against.is_some() {
        return race::run(runs);
    }
    let sets = match options.data.as_slice() {
        [] => vec![
            DataSet::clothing_split(scratch)?,
            DataSet::usual("bloodcells")?,
            DataSet::usual("aerial")?,
        ],
        own => own
            .iter()
            .map(|folder| DataSet::of_user(folder, 0))
            .try_collect()?,
    };
    let models = folder_name(&[options.init.clone(), options.distill.clone()]);
    let root = std::path::absolute(options.keep.as_deref().unwrap_or(scratch))?.join(models);
    let panel = |data: &DataSet| {
        let folder = &root.join(data.name());
        fs::create_dir_all(folder.join("features"))?;
        let judge = Judge::new(data, folder)?;
        Study {
            options,
            data,
            folder,
            judge,
        }
        .panel()
    };
    let panels: Vec<Panel> = sets.iter().map(panel).try_collect()?;
    plot::write(options.plot.as_deref(), &panels)
}

impl Study<'_> {
    fn panel(&self) -> Result<Panel> {
        let (recipe, distilled) = self.distil()?;
        let cost = |pixels| recipe.model.multiply_adds(pixels);
        let untouched = self.references(&self.options.init, false, &cost)?;
        let teacher = self.references(&self.options.distill, true, &|_| recipe.run.distill_multiply_adds)?;
        let curves = [
            ("distilled", vec![distilled]),
            ("untouched weights", untouched),
            ("teacher", teacher),
        ];
        Ok(Panel {
            title: self.data.name(),
            x_label: "G multiply-adds an image",
            y_label: plot::ACCURACY,
            curves: curves
                .map(|(name, points)| Curve {
                    name: name.to_owned(),
                    points,
                })
                .into(),
            levels: Vec::new(),
        })
    }

    /// Trains a run for each seed. Returns their recipe, and their mean accuracy.
    fn distil(&self) -> Result<(Recipe, Point)> {
        let (mut all, mut seconds, mut recipe) = (Vec::new(), Vec::new(), None);
        for seed in &self.options.seeds {
            let began = Instant::now();
            let output = self.train(*seed)?;
            seconds.push(rounded(began.elapsed().as_secs_f64()));
            let own = m2t_run_files::checkpoint_recipe(&output).context("the run has no checkpoint")?;
            all.push(self.judge.run(&output, own.training.pixels)?);
            recipe = Some(own);
        }
        let recipe = recipe.context("--seeds names no seed")?;
        let mean = Figures::mean(&all);
        let point = mean.knn.at(recipe.model.multiply_adds(mean.pixels) / 1e9);
        let line = self.judge.line("distilled", &all, point);
        let each = |figure: fn(&Figures) -> f64| all.iter().map(figure).collect_vec();
        println!(
            "{}",
            line.with("by_seed", each(|of| of.knn.top1))
                .with("probe_by_seed", each(|of| of.probe))
                .with("mean", rounded(point.y))
                .with("seconds", seconds)
        );
        Ok((recipe, point))
    }

    /// Returns the output folder of the finished run.
    fn train(&self, seed: u32) -> Result<PathBuf> {
        let mut sets = self.options.set.clone();
        sets.push(format!("seed={seed}"));
        let output = self.folder.join(folder_name(&sets));
        if !output.exists() {
            fs::create_dir(&output)?;
            std::os::unix::fs::symlink("../features", output.join("features"))?;
        }
        // A run evaluates its teacher with the features that it has cached.
        let references = self.folder.join(EVALUATIONS);
        let is_first = !references.exists();
        sets.push(format!("run.evaluate={}", if is_first { "full" } else { "off" }));
        sets.push("run.evaluate_every=1000000".to_owned());
        let mut train = programs::train(self.data, &output, &sets);
        succeed(train.args(["--init", &self.options.init, "--distill", &self.options.distill]))?;
        if is_first {
            fs::copy(output.join(EVALUATIONS), references)?;
        }
        Ok(output)
    }

    /// Prints the figures of the teacher or of the untouched weights, at each size that the first run evaluated.
    fn references(&self, model: &str, is_teacher: bool, cost: &dyn Fn(u32) -> f64) -> Result<Vec<Point>> {
        let is_wanted = |encoder| (encoder == EncoderKind::Frozen) == is_teacher;
        let print = |figures: Figures| {
            let point = figures.knn.at(cost(figures.pixels) / 1e9);
            println!("{}", self.judge.line(model, &[figures], point));
            point
        };
        Ok(self
            .judge
            .evaluated(model, &is_wanted)?
            .into_iter()
            .map(print)
            .collect())
    }
}

fn folder_name(parts: &[String]) -> String {
    parts.join(",").replace('/', "--")
}
