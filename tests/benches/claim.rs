//! `bench claim`: whether momentum statistics let few images a rank learn as well as synchronised BatchNorm does.
//!
//! The rows are those of Table 1 of arXiv 2101.07525. Runs and results stay in a folder, so that the same command
//! continues the benchmark.

use std::path::{Path, PathBuf};
use std::sync::Mutex;

use anyhow::{Context, Result, ensure};
use clap::value_parser;
use serde_json::{Value, json};
use testbed::measurement::{Mean, Measurement, n_cores, rounded};

use crate::data_sets::DataSet;
use crate::numbers;
use crate::plot::{self, Curve, Panel, Point};
use crate::programs::{self, succeed};

const BATCH: u32 = 32;
/// What all rows share. It does not follow the automatic recipe, so that the table can be repeated.
const RECIPE: &str = include_str!("claim.toml");
const ROWS: [Row; 3] = [
    Row {
        name: "synchronised",
        norms_span: Span::Batch,
        teacher_norm: "batch",
    },
    Row {
        name: "per_rank",
        norms_span: Span::Rank,
        teacher_norm: "batch",
    },
    Row {
        name: "momentum",
        norms_span: Span::Rank,
        teacher_norm: "momentum",
    },
];

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Folder with train and val or test [default: cifar10 in M2T_SHARED/datasets, or ../shared/datasets]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Length of each run
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u32).range(1..))]
    epochs: u32,
    /// Ranks that share a batch of 32 images: 2, 4, 8 or 16
    #[arg(long, value_name = "N", default_value_t = 8)]
    world: u32,
    #[arg(long, value_delimiter = ',', default_value = "1,2,3")]
    seeds: Vec<u32>,
    /// Folder for runs and results [default: claim in cargo's target/tmp]
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
    /// Draw the accuracies over the epochs
    #[arg(long, value_name = "FILE.svg")]
    plot: Option<PathBuf>,
}

struct Row {
    name: &'static str,
    norms_span: Span,
    teacher_norm: &'static str,
}

/// The images from which BatchNorm takes its moments.
enum Span {
    Batch,
    Rank,
}

struct Claim<'a> {
    options: &'a Options,
    data: DataSet,
    /// Belongs to one choice of data, recipe and options.
    folder: PathBuf,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let claim = Claim::open(options)?;
    claim.measure_all()?;
    let synchronised = claim.results(&ROWS[0])?;
    let random = claim.random_encoder()?;
    let mut curves = Vec::new();
    for row in &ROWS {
        let results = claim.results(row)?;
        let mut line = Measurement::new("claim", row.name, "%", &numbers(&results, "knn"))
            .with("epochs", options.epochs)
            .with("images_per_rank", BATCH / claim.world(row))
            .with("random", random);
        for method in ["knn", "probe"] {
            line = line.with(method, summary(&results, &synchronised, method));
        }
        println!("{line}");
        curves.push(claim.curve(row, &results));
    }
    let panel = Panel {
        title: format!("{}, {BATCH} images a step", claim.data.name()),
        x_label: "epochs",
        curves,
        levels: vec![("random encoder", random)],
    };
    plot::write(options.plot.as_deref(), &[panel])
}

/// Runs of one seed begin with the same weights and take the same batches, so they are compared in pairs.
fn summary(results: &[Value], synchronised: &[Value], method: &str) -> Value {
    let by_seed = numbers(results, method);
    let pairs = by_seed.iter().zip(numbers(synchronised, method));
    let differences: Vec<f64> = pairs.map(|(own, other)| own - other).collect();
    let accuracy = Mean::of(&by_seed);
    let difference = Mean::of(&differences);
    json!({
        "by_seed": by_seed,
        "mean": rounded(accuracy.value),
        "error": accuracy.standard_error.map(rounded),
        "difference": rounded(difference.value),
        "difference_error": difference.standard_error.map(rounded),
    })
}

impl<'a> Claim<'a> {
    fn open(options: &'a Options) -> Result<Self> {
        let Options { epochs, world, .. } = *options;
        ensure!([2, 4, 8, 16].contains(&world), "--world must be 2, 4, 8 or 16");
        let usual = Path::new(env!("CARGO_TARGET_TMPDIR")).join("claim");
        let kept = options.keep.clone().unwrap_or(usual);
        std::fs::create_dir_all(&kept).with_context(|| format!("cannot create {}", kept.display()))?;
        let data = match &options.data {
            Some(folder) => DataSet::of_user(folder, 0)?,
            None => DataSet::cifar10(&kept)?,
        };
        let choice = format!("{}\n{RECIPE}\n{epochs} {world}", data.folder.display());
        let folder = kept.join(&blake3::hash(choice.as_bytes()).to_hex()[..12]);
        std::fs::create_dir_all(&folder)?;
        std::fs::write(folder.join("claim.toml"), RECIPE)?;
        eprintln!("runs and results are kept in {}", folder.display());
        Ok(Self {
            options,
            data,
            folder,
        })
    }

    /// Gives each core one run at a time: so small a step gains little from more threads.
    fn measure_all(&self) -> Result<()> {
        let seeds = &self.options.seeds;
        // The slow rows come first, so that the cores end together.
        let jobs = ROWS
            .iter()
            .rev()
            .flat_map(|row| seeds.iter().map(move |&seed| (row, seed)));
        let jobs = Mutex::new(jobs);
        let next = || jobs.lock().expect("no thread panics with the lock").next();
        let work = || std::iter::from_fn(next).try_for_each(|(row, seed)| self.measure(row, seed));
        std::thread::scope(|scope| {
            let threads: Vec<_> = (0..n_cores()).map(|_| scope.spawn(work)).collect();
            threads
                .into_iter()
                .try_for_each(|thread| thread.join().expect("a measurement does not panic"))
        })
    }

    fn measure(&self, row: &Row, seed: u32) -> Result<()> {
        let file = self.result_file(row, seed);
        if file.exists() {
            return Ok(());
        }
        let run = self.run_folder(row, seed);
        let sets = [
            format!("batch={BATCH}"),
            format!("world={}", self.world(row)),
            format!("teacher_norm={}", row.teacher_norm),
            format!("epochs={}", self.options.epochs),
            format!("seed={seed}"),
        ];
        let mut train = programs::train(&self.data, &run, &sets);
        succeed(
            train
                .args(["-d", "cpu:1", "-f"])
                .arg(self.folder.join("claim.toml")),
        )?;
        let top1 = |method, checkpoint: &Path| {
            programs::accuracy_on(1, method, checkpoint, &self.data, &[]).map(|accuracy| accuracy.top1)
        };
        let mut knn_by_epoch = Vec::new();
        for checkpoint in programs::checkpoints(&run)? {
            knn_by_epoch.push(top1("knn", &checkpoint.folder)?);
        }
        let result =
            json!({"knn": knn_by_epoch.last(), "probe": top1("probe", &run)?, "knn_by_epoch": knn_by_epoch});
        eprintln!("{}, seed {seed}: {result}", row.name);
        let draft = file.with_extension("partial");
        std::fs::write(&draft, result.to_string())?;
        Ok(std::fs::rename(draft, file)?)
    }

    /// Returns the mean k-NN accuracy of the weights with which the runs begin.
    fn random_encoder(&self) -> Result<f64> {
        let mut by_seed = Vec::new();
        for &seed in &self.options.seeds {
            let run = self.run_folder(&ROWS[0], seed);
            by_seed.push(programs::accuracy("knn", &run, &self.data, &["--features=random"])?.top1);
        }
        Ok(rounded(Mean::of(&by_seed).value))
    }

    /// Returns one for each seed.
    fn results(&self, row: &Row) -> Result<Vec<Value>> {
        let read = |&seed| Ok(std::fs::read_to_string(self.result_file(row, seed))?.parse()?);
        self.options.seeds.iter().map(read).collect()
    }

    fn curve(&self, row: &Row, results: &[Value]) -> Curve {
        let after = |epoch: u32| {
            let of_seeds = results
                .iter()
                .map(|result| &result["knn_by_epoch"][epoch as usize - 1]);
            let mean = Mean::of(&of_seeds.filter_map(Value::as_f64).collect::<Vec<_>>());
            Point {
                x: f64::from(epoch),
                top1: mean.value,
                error: mean.standard_error.unwrap_or(0.0),
            }
        };
        let n_images = BATCH / self.world(row);
        Curve {
            name: format!("{}: {n_images} images a rank", row.name.replace('_', " ")),
            points: (1..=self.options.epochs).map(after).collect(),
        }
    }

    fn world(&self, row: &Row) -> u32 {
        match row.norms_span {
            Span::Batch => 1,
            Span::Rank => self.options.world,
        }
    }

    fn run_folder(&self, row: &Row, seed: u32) -> PathBuf {
        self.folder.join(format!("{}-{seed}", row.name))
    }

    fn result_file(&self, row: &Row, seed: u32) -> PathBuf {
        self.run_folder(row, seed).with_extension("json")
    }
}
