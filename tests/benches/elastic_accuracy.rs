//! `bench elastic-accuracy`: k-NN accuracy of runs that keep losing and regaining machines, against undisturbed ones.
//!
//! The coordinator's planner cuts each generation's batch, and one process computes the slices. A cluster would get the same
//! bits from them, but its faults would hit other steps each time.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use m2t_common::protocol::placement::{Planner, PreferredRanks, Slowdowns};
use m2t_common::recipe::resolve::{RecipeSource, resolve};
use m2t_common::records::ledger::{Ledger, RunLedger};
use m2t_common::{DeviceId, DeviceIndex, Generation, Recipe, Step};
use serde_json::{Value, json};
use testbed::Replayed;
use testbed::measurement::Measurement;

use crate::data_sets::{DataSet, images};
use crate::series::paired;
use crate::{numbers, programs};

const WORLD: u32 = 4;
const STEPS_PER_GENERATION: u64 = 10;
const TINY: &str = "channels=8 stem=imagenet hidden_dim=128 low_dim=32 batch=64 cpu_kernels=m2t";
const METHODS: [(&str, &str); 2] = [
    ("momentum2_teacher", "loss=distance"),
    (
        "contrastive",
        "loss=infonce_student optimizer=adamw lr256=0.02 encoder_lr_share=1.0 projector_lr_share=1.0",
    ),
];

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Folder with train and val or test [default: a sample of cifar10 in M2T_SHARED/datasets, or ../shared/datasets]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    #[arg(long, value_name = "N", default_value_t = 80)]
    steps: u64,
    #[arg(long, value_delimiter = ',', default_value = "1,2,3")]
    seeds: Vec<u32>,
    /// The machines of each generation, in a cycle. Those beyond the four ranks are spares
    #[arg(long, value_delimiter = ',', default_value = "4,3,5,3,6,3", value_parser = clap::value_parser!(u32).range(1..))]
    machines: Vec<u32>,
    /// Override a key of the recipe; may be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
}

pub(crate) fn run(folder: &Path, options: &Options) -> Result<()> {
    let data = match &options.data {
        Some(data) => DataSet::of_user(data, 0)?,
        None => sample_of_cifar10(folder)?,
    };

    for (method, keys) in METHODS {
        let mut undisturbed = Vec::new();
        let mut disturbed = Vec::new();
        for seed in &options.seeds {
            let keys = format!("{TINY} {keys} seed={seed} steps={}", options.steps);
            let sets = Vec::from_iter(keys.split(' ').map(str::to_owned).chain(options.set.clone()));
            let source = RecipeSource::Experiment {
                name: method,
                toml: include_str!("claim.toml"),
            };
            let recipe = resolve(source, &sets, Some(WORLD))?;

            undisturbed.push(train(&folder.join("undisturbed"), &data, &recipe, &[WORLD])?);
            disturbed.push(train(
                &folder.join("disturbed"),
                &data,
                &recipe,
                &options.machines,
            )?);
        }

        let random = programs::accuracy_on(1, "knn", &folder.join("undisturbed"), &data, &["--side=random"])?;
        let line = Measurement::new("elastic-accuracy", method, "%", &numbers(&disturbed, "knn"))
            .with("data", data.name())
            .with("steps", options.steps)
            .with("elastic_steps", numbers(&disturbed, "elastic_steps"))
            .with("random", random.top1)
            .with("undisturbed", paired(&undisturbed, &undisturbed, "knn"))
            .with("disturbed", paired(&disturbed, &undisturbed, "knn"));
        println!("{line}");
    }
    Ok(())
}

/// Takes 5,000 training and 2,000 test images, so that the search for neighbours costs less than the training.
fn sample_of_cifar10(scratch: &Path) -> Result<DataSet> {
    let whole = DataSet::cifar10(scratch)?.folder;
    let sample = scratch.join("cifar10-sample");

    for (part, every) in [("train", 10), ("test", 5)] {
        for image in images(&whole.join(part))?.iter().step_by(every) {
            let copy = sample.join(image.strip_prefix(&whole)?);
            std::fs::create_dir_all(copy.with_file_name(""))?;
            std::fs::copy(image, copy)?;
        }
    }
    DataSet::of_user(&sample, 0)
}

/// Replaces the run in the folder `run`.
fn train(run: &Path, data: &DataSet, recipe: &Recipe, machines: &[u32]) -> Result<Value> {
    if run.exists() {
        std::fs::remove_dir_all(run)?;
    }
    std::fs::create_dir(run)?;

    let train = data.folder.join("train");
    let n_samples = images(&train)?.len() as u64;
    let account = RunLedger {
        n_samples,
        ledger: ledger(recipe, recipe.plan(n_samples)?.schedule.total_steps, machines)?,
        ..RunLedger::default()
    };

    let replayed = Replayed::of(recipe, &train, &account, run)?;
    let knn = programs::accuracy_on(1, "knn", run, data, &[])?.top1;
    eprintln!(
        "{}, seed {}, machines {machines:?}: {knn} %",
        recipe.name, recipe.training.seed
    );
    Ok(json!({"knn": knn, "elastic_steps": replayed.n_elastic_steps}))
}

fn ledger(recipe: &Recipe, n_steps: u64, machines: &[u32]) -> Result<Ledger> {
    let batch_per_rank = recipe.training.batch_per_rank;
    let planner = Planner {
        world: WORLD,
        batch_per_rank,
        largest_slice: Some((4 * batch_per_rank).div_ceil(3)),
        min_devices: 1,
        source: None,
        slowdowns: &Slowdowns::default(),
        homes: &PreferredRanks::new(),
    };

    let mut ledger = Ledger::default();
    for (generation, &n_machines) in (1..=n_steps.div_ceil(STEPS_PER_GENERATION)).zip(machines.iter().cycle())
    {
        let mut devices = Vec::new();
        for machine in 0..n_machines {
            devices.push(DeviceId {
                machine: format!("m{machine}").parse()?,
                index: DeviceIndex(0),
            });
        }

        let placement = planner.plan(&devices).context("a generation needs a machine")?;
        ledger.extend(
            Generation(generation),
            &placement,
            Step(n_steps.min(generation * STEPS_PER_GENERATION)),
        );
    }
    Ok(ledger)
}
