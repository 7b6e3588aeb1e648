//! `bench distill`: accuracy over the cost of an image, of distilled encoders and of what a user has without them.

mod agreement;
mod figures;
mod race;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result};
use itertools::Itertools;
use m2t_common::recipe::EncoderKind;
use testbed::measurement::{Measurement, rounded};

use crate::data_sets::DataSet;
use crate::plot::{self, Curve, Panel};
use crate::programs::{self, succeed};
use crate::{json_lines, numbers, script};
use figures::{Figures, Judge};

const STUDENTS: [&str; 2] = ["timm/mobilenetv3_large_100.ra_in1k", "timm/resnet18.a1_in1k"];
/// Too small and too short to gain anything.
const FAILING: [&str; 2] = ["pixels=48", "steps=40"];

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Folder with train and val or test; may be given several times [default: clothing, bloodcells and aerial in
    /// M2T_SHARED/datasets, or ../shared/datasets]
    #[arg(long, value_name = "DIR")]
    data: Vec<PathBuf>,
    /// Pretrained weights of a student, as for m2t train; may be given several times
    #[arg(long, value_name = "WEIGHTS", default_values = STUDENTS)]
    init: Vec<String>,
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
    /// Add a run on the first data set that is made to fail, to see whether both verdicts say so
    #[arg(long)]
    failing: bool,
    /// Time the step against PyTorch, eager and compiled, instead of measuring accuracies
    #[arg(long, value_parser = ["pytorch"])]
    against: Option<String>,
    /// Draw the accuracies over the cost of an image
    #[arg(long, value_name = "FILE.svg")]
    plot: Option<PathBuf>,
}

/// The runs on one data set, with one teacher and one start.
struct Study<'a> {
    options: &'a Options,
    init: &'a str,
    data: &'a DataSet,
    /// Has the runs. Its parent has the teacher's features.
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
    let root = std::path::absolute(options.keep.as_deref().unwrap_or(scratch))?;
    let root = root.join(folder_name(std::slice::from_ref(&options.distill)));
    let (mut panels, mut agreements) = (Vec::new(), Vec::new());
    for data in &sets {
        let shared = root.join(data.name());
        fs::create_dir_all(shared.join("features"))?;
        let mut curves = Vec::new();
        for (i, init) in options.init.iter().enumerate() {
            let folder = &shared.join(folder_name(std::slice::from_ref(init)));
            fs::create_dir_all(folder)?;
            let judge = Judge::new(data, &shared)?;
            let study = Study {
                options,
                init,
                data,
                folder,
                judge,
            };
            curves.extend(study.curves(i + 1 == options.init.len(), &mut agreements)?);
            if options.failing && i == 0 && panels.is_empty() {
                let output = study.train(FAILING.map(str::to_owned).into())?;
                agreements.push(agreement::print("made to fail", &data.name(), &output)?);
            }
        }
        panels.push(Panel {
            title: data.name(),
            x_label: "G MACs per image",
            y_label: plot::ACCURACY,
            curves,
            levels: Vec::new(),
        });
    }
    let n_agreeing = agreements.iter().filter(|agrees| **agrees).count();
    let line = Measurement::new("distill", "verdicts that agree", "runs", &[n_agreeing as f64]);
    println!("{}", line.with("of", agreements.len()));
    plot::write(options.plot.as_deref(), &panels)
}

impl Study<'_> {
    /// Trains a run for each seed, and notes whether its two verdicts agree.
    fn curves(&self, with_teacher: bool, agreements: &mut Vec<bool>) -> Result<Vec<Curve>> {
        let (mut all, mut seconds, mut last) = (Vec::new(), Vec::new(), None);
        for seed in &self.options.seeds {
            let began = Instant::now();
            let output = self.train([self.options.set.clone(), vec![format!("seed={seed}")]].concat())?;
            seconds.push(rounded(began.elapsed().as_secs_f64()));
            let recipe = m2t_run_files::checkpoint_recipe(&output).context("the run has no checkpoint")?;
            all.push(self.judge.run(&output, recipe.training.pixels)?);
            agreements.push(agreement::print(
                &recipe.model.name(),
                &self.data.name(),
                &output,
            )?);
            last = Some((recipe, output));
        }
        let (recipe, output) = last.context("--seeds names no seed")?;
        let arch = recipe.model.name();
        let mean = Figures::mean(&all);
        let in_onnxruntime = |pixels| onnx_milliseconds(&output, pixels);
        let point = mean.knn.at(recipe.model.multiply_adds(mean.pixels) / 1e9);
        let each = |figure: fn(&Figures) -> f64| all.iter().map(figure).collect_vec();
        let line = self.judge.line(&format!("distilled {arch}"), &all, point);
        println!(
            "{}",
            line.with("by_seed", each(|of| of.knn.top1))
                .with("probe_by_seed", each(|of| of.probe))
                .with("mean", rounded(point.y))
                .with("seconds", seconds)
                .with("onnx_milliseconds", in_onnxruntime(mean.pixels)?)
        );
        let mut untouched = Vec::new();
        for figures in self.judge.evaluated(&output, self.init, &|encoder| {
            matches!(encoder, EncoderKind::Teacher | EncoderKind::Untouched)
        })? {
            let point = figures.knn.at(recipe.model.multiply_adds(figures.pixels) / 1e9);
            let line = self.judge.line(self.init, &[figures], point);
            println!(
                "{}",
                line.with("onnx_milliseconds", in_onnxruntime(figures.pixels)?)
            );
            untouched.push(point);
        }
        let mut curves = vec![
            (format!("{arch}, distilled"), vec![point]),
            (format!("{arch}, pretrained"), untouched),
        ];
        let teacher = &self.options.distill;
        if with_teacher {
            for figures in self
                .judge
                .evaluated(&output, teacher, &|encoder| encoder == EncoderKind::Frozen)?
            {
                let point = figures.knn.at(recipe.inputs.teacher_multiply_adds / 1e9);
                println!("{}", self.judge.line(teacher, &[figures], point));
                curves.push(("teacher".to_owned(), vec![point]));
            }
        }
        Ok(curves
            .into_iter()
            .map(|(name, points)| Curve { name, points })
            .collect())
    }

    /// Returns the output folder of the finished run.
    fn train(&self, mut sets: Vec<String>) -> Result<PathBuf> {
        let output = self.folder.join(folder_name(&sets));
        if !output.exists() {
            fs::create_dir(&output)?;
            std::os::unix::fs::symlink("../../features", output.join("features"))?;
        }
        let judging = [
            "run.evaluate=full",
            "run.evaluate_every=1000000",
            "run.compared_images=500",
        ];
        sets.extend(judging.map(str::to_owned));
        sets.push("run.measure_every=1000000".to_owned());
        let mut train = programs::train(self.data, &output, &sets);
        succeed(train.args(["--init", self.init, "--distill", &self.options.distill]))?;
        Ok(output)
    }
}

/// Returns the time that the network of a run takes for one image in onnxruntime.
fn onnx_milliseconds(run: &Path, pixels: u32) -> Result<f64> {
    let file = run.with_file_name("encoder.onnx");
    succeed(
        programs::m2t("export")
            .arg(run)
            .args(["--no-card", &format!("--pixels={pixels}")])
            .arg("--to")
            .arg(&file),
    )?;
    let lines = json_lines(script("onnx_speed")?.arg(file).arg(pixels.to_string()))?;
    let found = numbers(&lines, "milliseconds").first().copied();
    found.map(rounded).context("onnx_speed.py printed no time")
}

fn folder_name(parts: &[String]) -> String {
    parts.join(",").replace('/', "--")
}
