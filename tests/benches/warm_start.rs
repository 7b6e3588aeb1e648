//! `bench warm-start`: what `m2t train DATA --init WEIGHTS` gains in k-NN accuracy, with the automatic recipe.

use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::Result;
use m2t_common::Step;
use m2t_common::manifest::CheckpointName;
use m2t_run_files::checkpoints::CheckpointFolder;
use testbed::measurement::{Measurement, rounded};

use crate::data_sets::DataSet;
use crate::plot::{self, Curve, Panel, Point};
use crate::programs::{self, KEEP_ALL, m2t, succeed};

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Folder with train and val or test [default: clothing and cifar10 in M2T_SHARED/datasets, or ../shared/datasets]
    #[arg(long, value_name = "DIR", requires_all = ["pixels", "steps"])]
    data: Option<PathBuf>,
    /// Side of the images
    #[arg(long, requires = "data")]
    pixels: Option<u32>,
    /// Length of a run
    #[arg(long, requires = "data")]
    steps: Option<u32>,
    /// Merge the training and held-out images, and hold out each of N parts once; 0: classify the held-out images
    #[arg(long, value_name = "N", default_value_t = 5, requires = "data")]
    folds: u32,
    /// Pretrained weights, as for m2t train
    #[arg(long, value_name = "WEIGHTS", default_value = "timm/resnet18.a1_in1k")]
    init: String,
    #[arg(long, value_delimiter = ',', default_value = "1,2,3")]
    seeds: Vec<u32>,
    /// Draw the accuracies over the steps; the checkpoint in the middle of each run is then measured, too
    #[arg(long, value_name = "FILE.svg")]
    plot: Option<PathBuf>,
}

struct Case {
    data: DataSet,
    pixels: u32,
    steps: u32,
}

pub(crate) fn run(folder: &Path, options: &Options) -> Result<()> {
    let mut panels = Vec::new();
    for case in cases(folder, options)? {
        panels.push(case.measure(folder, options)?);
    }
    plot::write(options.plot.as_deref(), &panels)
}

fn cases(folder: &Path, options: &Options) -> Result<Vec<Case>> {
    let case = |data, pixels, steps| Case { data, pixels, steps };
    if let (Some(data), Some(pixels), Some(steps)) = (&options.data, options.pixels, options.steps) {
        return Ok(vec![case(DataSet::of_user(data, options.folds)?, pixels, steps)]);
    }
    Ok(vec![
        case(DataSet::clothing()?, 64, 212),
        case(DataSet::cifar10(folder)?, 32, 600),
    ])
}

impl Case {
    fn measure(&self, folder: &Path, options: &Options) -> Result<Panel> {
        let name = self.data.name();
        let imported = folder.join(format!("{name}-start"));
        succeed(m2t("import").arg(&options.init).arg("--to").arg(&imported))?;
        let start = self.point(&imported, 0)?;
        let mut curves = Vec::new();
        let mut ends = Vec::new();
        let mut seconds = Vec::new();
        for seed in &options.seeds {
            let output = folder.join(format!("{name}-{seed}"));
            let began = Instant::now();
            succeed(programs::train(&self.data, &output, &self.sets(*seed)).args(["--init", &options.init]))?;
            seconds.push(began.elapsed().as_secs());
            let mut points = vec![start];
            if options.plot.is_some() {
                let middle =
                    CheckpointFolder::of(&output).path(&CheckpointName::new(Step(self.middle().into())));
                points.push(self.point(&middle, self.middle())?);
            }
            let end = self.point(&output, self.steps)?;
            points.push(end);
            ends.push(end.top1);
            eprintln!(
                "{name}, seed {seed}: from {} % to {ends:?} %, in {seconds:?} s",
                start.top1
            );
            curves.push(Curve {
                name: format!("seed {seed}"),
                points,
            });
            std::fs::remove_dir_all(&output)?;
        }
        let gains: Vec<f64> = ends.iter().map(|end| rounded(end - start.top1)).collect();
        let line = Measurement::new("warm-start", &name, "points", &gains)
            .with("init", options.init.as_str())
            .with("pixels", self.pixels)
            .with("steps", self.steps)
            .with("seconds", seconds);
        println!("{}", line.with("start", start.top1).with("ends", ends));
        Ok(Panel {
            title: format!("{name} at {} pixels", self.pixels),
            x_label: "steps",
            curves,
            levels: vec![("pretrained weights", start.top1)],
        })
    }

    fn middle(&self) -> u32 {
        self.steps.div_ceil(2)
    }

    /// The keys of `[run]` change no result.
    fn sets(&self, seed: u32) -> [String; 5] {
        [
            format!("seed={seed}"),
            format!("pixels={}", self.pixels),
            format!("steps={}", self.steps),
            format!("run.checkpoint_every={}", self.middle()),
            KEEP_ALL.to_owned(),
        ]
    }

    /// Returns the k-NN accuracy of the teacher of a checkpoint, or of a run's last one.
    fn point(&self, run: &Path, step: u32) -> Result<Point> {
        let accuracy = programs::accuracy("knn", run, &self.data, &[&format!("--pixels={}", self.pixels)])?;
        Ok(accuracy.at(f64::from(step)))
    }
}
