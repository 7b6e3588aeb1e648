//! `bench claim`: whether momentum statistics let few images a rank learn as well as synchronised BatchNorm does.
//!
//! The first three rows are those of Table 1 of arXiv 2101.07525. Runs of one seed begin with the same weights and take
//! the same batches, so they are compared in pairs. A row with momentum statistics counts as a gain if its k-NN accuracy
//! exceeds that of `per_rank` by more than two paired standard errors. It confirms the claim if it is also within two of
//! `synchronised`.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use clap::value_parser;
use serde_json::{Value, json};
use testbed::measurement::Measurement;

use crate::data_sets::DataSet;
use crate::numbers;
use crate::programs::{self, succeed};
use crate::series::{self, Series, paired};

const BATCH: u32 = 32;
/// What all rows share. It does not follow the automatic recipe, so that the table can be repeated.
const RECIPE: &str = include_str!("claim.toml");
const N_PUBLISHED_ROWS: usize = 3;
const ROWS: [Row; 4] = [
    Row {
        name: "synchronised",
        norms_span: Span::Batch,
        teacher: "teacher_norm=batch",
    },
    Row {
        name: "per_rank",
        norms_span: Span::Rank,
        teacher: "teacher_norm=batch",
    },
    Row {
        name: "momentum",
        norms_span: Span::Rank,
        teacher: "statistics_momentum=1",
    },
    Row {
        name: "long_history",
        norms_span: Span::Rank,
        teacher: "statistics_momentum=0.25",
    },
];

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Folder with train and val or test [default: cifar10 in M2T_SHARED/datasets, or ../shared/datasets]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Steps of 32 images in each run
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = value_parser!(u32).range(1..))]
    steps: u32,
    /// Width of the ResNet-18
    #[arg(long, value_name = "N", default_value_t = 8)]
    channels: u32,
    /// Ranks that share a batch of 32 images: 2, 4, 8 or 16
    #[arg(long, value_name = "N", default_value_t = 8)]
    world: u32,
    #[arg(long, value_delimiter = ',', default_value = "1,2,3,4,5")]
    seeds: Vec<u32>,
    /// Leaves out the row `long_history`, which the paper does not have
    #[arg(long)]
    published_rows: bool,
    /// Folder for runs and results [default: claim in cargo's target/tmp]
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
}

struct Row {
    name: &'static str,
    norms_span: Span,
    /// The key that says how the teacher normalises.
    teacher: &'static str,
}

/// The images from which BatchNorm takes its moments.
enum Span {
    Batch,
    Rank,
}

struct Claim<'a> {
    options: &'a Options,
    data: DataSet,
    series: Series,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let claim = Claim::open(options)?;
    let rows = if options.published_rows {
        &ROWS[..N_PUBLISHED_ROWS]
    } else {
        &ROWS[..]
    };

    // A seed's rows follow each other, so that a series that was cut short has whole pairs. The quick row is the last.
    let jobs = options
        .seeds
        .iter()
        .flat_map(|&seed| rows.iter().rev().map(move |row| (row.name, seed)));
    claim
        .series
        .measure(jobs, |name, seed| claim.measure(name, seed))?;
    let results = |row: &Row| claim.series.results(row.name, &options.seeds);
    let synchronised = results(&ROWS[0])?;
    let per_rank = results(&ROWS[1])?;
    let random = claim.random_encoder()?;
    for row in rows {
        let results = results(row)?;
        let mut knn = paired(&results, &synchronised, "knn");
        let gain = paired(&results, &per_rank, "knn");
        knn["gain"] = gain["difference"].clone();
        knn["gain_error"] = gain["difference_error"].clone();
        let line = Measurement::new("claim", row.name, "%", &numbers(&results, "knn"))
            .with("steps", options.steps)
            .with("images_per_rank", BATCH / claim.world(row))
            .with("random", random)
            .with("knn", knn);
        println!("{line}");
    }
    Ok(())
}

impl<'a> Claim<'a> {
    fn open(options: &'a Options) -> Result<Self> {
        let Options {
            steps,
            channels,
            world,
            ..
        } = *options;
        ensure!([2, 4, 8, 16].contains(&world), "--world must be 2, 4, 8 or 16");
        let kept = series::kept_folder(options.keep.as_deref(), "claim")?;
        let data = match &options.data {
            Some(folder) => DataSet::of_user(folder, 0)?,
            None => DataSet::cifar10(&kept)?,
        };
        let choice = format!("{}\n{RECIPE}\n{steps} {channels} {world}", data.folder.display());
        let series = Series::open(&kept, &choice)?;
        std::fs::write(series.folder.join("claim.toml"), RECIPE)?;
        Ok(Self {
            options,
            data,
            series,
        })
    }

    fn measure(&self, name: &str, seed: u32) -> Result<Value> {
        let row = ROWS.iter().find(|row| row.name == name).context("no such row")?;
        let run = self.series.run_folder(name, seed);
        let sets = [
            format!("channels={}", self.options.channels),
            format!("batch={BATCH}"),
            format!("world={}", self.world(row)),
            row.teacher.to_owned(),
            format!("steps={}", self.options.steps),
            format!("seed={seed}"),
        ];
        let mut train = programs::train(&self.data, &run, &sets);
        succeed(
            train
                .args(["-d", "cpu:1", "-f"])
                .arg(self.series.folder.join("claim.toml")),
        )?;
        Ok(json!({"knn": programs::accuracy_on(1, "knn", &run, &self.data, &[])?.top1}))
    }

    /// Returns the k-NN accuracy of the weights with which the runs of the first seed begin.
    fn random_encoder(&self) -> Result<f64> {
        let run = self.series.run_folder(ROWS[0].name, self.options.seeds[0]);
        Ok(programs::accuracy("knn", &run, &self.data, &["--side=random"])?.top1)
    }

    fn world(&self, row: &Row) -> u32 {
        match row.norms_span {
            Span::Batch => 1,
            Span::Rank => self.options.world,
        }
    }
}
