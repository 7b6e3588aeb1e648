//! `bench initialisation`: short automatic runs from cosine filters and Dirac blocks, against those from random filters.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use itertools::iproduct;
use m2t_common::quality::evaluation::Method;
use m2t_common::quality::verdict::Course;
use m2t_run_files::Warnings;
use serde_json::{Value, json};
use testbed::measurement::{Measurement, rounded};

use crate::data_sets::DataSet;
use crate::numbers;
use crate::programs::{self, succeed};
use crate::series::{self, Series, paired};

/// Values of `initial_blocks`. The automatic recipe chooses filters, temperature and learning rate to suit them.
const CASES: [&str; 2] = ["identity", "dirac"];
const FIELDS: [&str; 4] = ["knn", "probe", "initial_knn", "initial_probe"];
const SHARED: &str = "channels=32 steps=100 threads_per_device=1 run.loader_threads=1 run.measured_images=0 \
                      run.evaluate_every=1000 run.evaluate_student=false run.light_training_images=4000";

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Folders with train and val or test
    #[arg(required = true, value_name = "DIR")]
    data: Vec<PathBuf>,
    #[arg(long, value_delimiter = ',', default_value = "2,3,4")]
    seeds: Vec<u32>,
    /// Override a key of the recipe; may be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Folder for runs and results, from which the same command continues [default: in target/tmp]
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let kept = series::kept_folder(options.keep.as_deref(), "initialisation")?;
    for folder in &options.data {
        compare(&DataSet::of_user(folder, 0)?, &kept, options)?;
    }
    Ok(())
}

fn compare(data: &DataSet, kept: &Path, options: &Options) -> Result<()> {
    let series = Series::open(
        kept,
        &format!("{} {SHARED} {:?}", data.folder.display(), options.set),
    )?;
    let jobs = iproduct!(&options.seeds, CASES).map(|(seed, case)| (case, *seed));
    series.measure(jobs, |case, seed| {
        let mut sets = Vec::from_iter(SHARED.split_whitespace().map(str::to_owned));
        sets.extend([format!("initial_blocks={case}"), format!("seed={seed}")]);
        sets.extend(options.set.iter().cloned());

        let run = series.run_folder(case, seed);
        succeed(programs::train(data, &run, &sets).args(["-d", "cpu:1"]))?;
        accuracies(&run)
    })?;

    let baseline = series.results(CASES[0], &options.seeds)?;
    for case in CASES {
        let results = series.results(case, &options.seeds)?;
        let mut line = Measurement::new("initialisation", case, "%", &numbers(&results, "knn"))
            .with("data", data.name());
        for field in FIELDS {
            line = line.with(field, paired(&results, &baseline, field));
        }
        println!("{line}");
    }
    Ok(())
}

/// Reads the run's own first and last evaluations.
fn accuracies(run: &Path) -> Result<Value> {
    let evaluations = m2t_run_files::evaluations(run, &mut Warnings::default())?;

    let mut result = json!({});
    for (name, method) in [("knn", Method::Knn), ("probe", Method::Probe)] {
        let course = Course::of(&evaluations, method).context("the run has no evaluation")?;
        let start = course.start.context("step 0 has no evaluation")?;
        result[name] = json!(rounded(100.0 * course.end.top1));
        result[format!("initial_{name}")] = json!(rounded(100.0 * start.top1));
    }
    Ok(result)
}
