//! The race against lightly's BYOL: the same network, initial weights and number of steps, each run on one core.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use clap::value_parser;
use serde_json::{Value, json};
use testbed::measurement::{Mean, Measurement, rounded};

use crate::data_sets::DataSet;
use crate::programs::{self, m2t, succeed};
use crate::series::{self, Series, paired};
use crate::{json_lines, numbers, script};

const LIGHTLY: &str = "lightly";
const PRESET: &str = "lightly_cifar10";
/// The peer has the views of today's lightly, where the preset has those of its published figures.
const BYOL_VIEWS: [&str; 3] = [
    "augment.saturation=0.2",
    "augment.solarize_p=[0,0.2]",
    "augment.evaluation_crop=0.875",
];
/// As in lightly's benchmark.
const KNN: [&str; 3] = ["--side=student", "--k=200", "--temperature=0.1"];
const BATCH: u32 = 128;
/// The last steps, whose mean loss is reported.
const N_LAST: usize = 50;

#[derive(clap::Args)]
pub(super) struct RaceOptions {
    /// Steps of 128 images that each side takes
    #[arg(long, value_name = "N", default_value_t = 975, requires = "against", value_parser = value_parser!(u32).range(1..))]
    steps: u32,
    /// Width of the ResNet-18 of both sides
    #[arg(long, value_name = "N", default_value_t = 16, requires = "against")]
    channels: u32,
    /// The runs of m2t beside lightly's
    #[arg(long, value_delimiter = ',', default_value = "matched,rising_momentum", requires = "against",
        value_parser = ["matched", "rising_momentum", "own_weights", "automatic"])]
    cases: Vec<String>,
    #[arg(long, value_delimiter = ',', default_value = "1,2,3", requires = "against")]
    seeds: Vec<u32>,
    /// Folder for runs and results [default: lightly in cargo's target/tmp]
    #[arg(long, value_name = "DIR", requires = "against")]
    keep: Option<PathBuf>,
}

struct Race<'a> {
    options: &'a RaceOptions,
    data: DataSet,
    series: Series,
}

pub(super) fn race(data: Option<&Path>, options: &RaceOptions) -> Result<()> {
    let kept = series::kept_folder(options.keep.as_deref(), LIGHTLY)?;
    let data = data.map_or_else(|| DataSet::cifar10(&kept), |folder| DataSet::of_user(folder, 0))?;
    let RaceOptions { steps, channels, .. } = options;
    let choice = format!("{} {steps} {channels}", data.folder.display());
    let series = Series::open(&kept, &choice)?;
    let race = Race {
        options,
        data,
        series,
    };
    let cases: Vec<&str> = [LIGHTLY]
        .into_iter()
        .chain(options.cases.iter().map(String::as_str))
        .collect();
    let jobs = cases
        .iter()
        .flat_map(|&case| options.seeds.iter().map(move |&seed| (case, seed)));
    race.series.measure(jobs, |case, seed| match case {
        LIGHTLY => json_lines(&mut race.lightly(seed)?)?
            .pop()
            .context("lightly printed no accuracy"),
        case => race.ours(case, seed),
    })?;
    let theirs = race.series.results(LIGHTLY, &options.seeds)?;
    let seconds = |results: &[Value]| Mean::of(&numbers(results, "cpu_seconds")).value;
    for case in cases {
        let results = race.series.results(case, &options.seeds)?;
        let line = Measurement::new("accuracy", case, "%", &numbers(&results, "top1"))
            .against(LIGHTLY, &numbers(&theirs, "top1"))
            .with("steps", options.steps)
            .with("knn", paired(&results, &theirs, "top1"))
            .with("loss", paired(&results, &theirs, "loss"))
            .with("cpu_seconds", seconds(&results).round())
            .with("time_ratio", rounded(seconds(&theirs) / seconds(&results)));
        println!("{line}");
    }
    Ok(())
}

impl Race<'_> {
    fn lightly(&self, seed: u32) -> Result<Command> {
        let RaceOptions { steps, channels, .. } = self.options;
        let mut lightly = script("lightly_accuracy")?;
        lightly
            .arg(self.data.folder.join("train"))
            .arg(self.data.held_out()?);
        lightly.args(format!("--steps={steps} --channels={channels} --seed={seed}").split(' '));
        Ok(lightly)
    }

    fn ours(&self, case: &str, seed: u32) -> Result<Value> {
        let RaceOptions { steps, channels, .. } = self.options;
        // The automatic recipe takes the same images in smaller batches.
        let (recipe, split) = if case == "automatic" {
            (case, 2)
        } else {
            (PRESET, 1)
        };
        let sets = format!(
            "arch=resnet18 stem=small channels={channels} pixels=32 dtype=float32 batch={} steps={} seed={seed} \
             threads_per_device=1 run.loader_threads=1 run.evaluate=off run.measured_images=0",
            BATCH / split,
            steps * split
        );
        let mut sets: Vec<String> = sets.split(' ').map(str::to_owned).collect();
        if recipe == PRESET {
            sets.extend(BYOL_VIEWS.map(str::to_owned));
        }
        if case == "rising_momentum" {
            sets.push("final_parameter_momentum=1".to_owned());
        }
        let run = self.series.run_folder(case, seed);
        // A run that continued would count only a part of its time.
        if run.exists() {
            std::fs::remove_dir_all(&run)?;
        }
        if matches!(case, "matched" | "rising_momentum") {
            self.import_lightlys_weights(&run, seed, &sets)?;
        }
        let mut train = programs::train(&self.data, &run, &sets);
        let cpu_seconds = programs::cpu_seconds(train.args(["-d", "cpu:1", "-f", recipe]))?;
        let top1 = programs::accuracy_on(1, "knn", &run, &self.data, &KNN)?.top1;
        let metrics = std::fs::read_to_string(run.join("metrics.jsonl"))?;
        let last: Vec<Value> = metrics
            .lines()
            .rev()
            .take(N_LAST)
            .map(str::parse)
            .collect::<Result<_, _>>()?;
        let loss = rounded(Mean::of(&numbers(&last, "loss")).value);
        Ok(json!({"top1": top1, "loss": loss, "cpu_seconds": cpu_seconds}))
    }

    fn import_lightlys_weights(&self, run: &Path, seed: u32, sets: &[String]) -> Result<()> {
        let file = run.with_extension("safetensors");
        succeed(self.lightly(seed)?.arg("--initial-weights").arg(&file))?;
        let mut import = m2t("import");
        import.arg(file).arg("--to").arg(run).args(["-f", PRESET]);
        import.arg("--data").arg(&self.data.folder);
        succeed(import.args(sets.iter().map(|set| format!("--set={set}"))))
    }
}
