//! `bench sum-accuracy`: k-NN accuracy with gradients summed in 16 bits, against 64.
//!
//! The recipe has 128 ranks, so the sums have the coarsest scale that 16 bits accept. Ranks of a batch that a CPU can afford
//! would be too small to learn, so one process computes them as a few large slices.

use std::path::{Path, PathBuf};

use anyhow::Result;
use m2t_common::recipe::Reduction;
use m2t_common::records::ledger::Ledger;
use m2t_common::{DeviceId, DeviceIndex, Generation, Placement, Step};
use testbed::measurement::Measurement;

use crate::elastic_accuracy::{images_or_sample, tiny_recipe, train};
use crate::series::paired;
use crate::{numbers, programs};

const WORLD: u32 = Reduction::MOST_RANKS_IN_16_BITS;
const SLICES: [u32; 8] = [32; 8];
const SHARED: &str = "batch=256 loss=infonce_student encoder_lr_share=1.0 projector_lr_share=1.0";
const OPTIMIZERS: [(&str, &str); 2] = [
    (
        "lars",
        "optimizer=lars lr256=0.4 trust_coefficient=0.01 weight_decay=1e-6",
    ),
    ("adamw", "optimizer=adamw lr256=0.01"),
];

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Folder with train and val or test [default: a sample of cifar10 in M2T_SHARED/datasets, or ../shared/datasets]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    #[arg(long, value_name = "N", default_value_t = 120)]
    steps: u64,
    #[arg(long, value_delimiter = ',', default_value = "1,2,3")]
    seeds: Vec<u32>,
    /// Override a key of the recipe; may be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
}

pub(crate) fn run(folder: &Path, options: &Options) -> Result<()> {
    let data = images_or_sample(options.data.as_deref(), folder)?;
    let run = folder.join("run");

    for (optimizer, keys) in OPTIMIZERS {
        let mut wide = Vec::new();
        let mut narrow = Vec::new();
        for seed in &options.seeds {
            for (reduction, results) in [("exact", &mut wide), ("exact16", &mut narrow)] {
                let keys = format!(
                    "{SHARED} {keys} reduction={reduction} seed={seed} steps={}",
                    options.steps
                );
                let recipe = tiny_recipe(&format!("{optimizer}_{reduction}"), &keys, &options.set, WORLD)?;
                results.push(train(&run, &data, &recipe, ledger(options.steps)?)?);
            }
        }

        let random = programs::accuracy_on(1, "knn", &run, &data, &["--side=random"])?;
        let line = Measurement::new("sum-accuracy", optimizer, "%", &numbers(&narrow, "knn"))
            .with("data", data.name())
            .with("steps", options.steps)
            .with("random", random.top1)
            .with("exact", paired(&wide, &wide, "knn"))
            .with("exact16", paired(&narrow, &wide, "knn"));
        println!("{line}");
    }
    Ok(())
}

fn ledger(n_steps: u64) -> Result<Ledger> {
    let device = DeviceId {
        machine: "m0".parse()?,
        index: DeviceIndex(0),
    };
    let batch_per_rank = SLICES.iter().sum::<u32>() / WORLD;
    let placement = Placement::of_slices([(device, SLICES.to_vec())], batch_per_rank);

    let mut ledger = Ledger::default();
    ledger.extend(Generation(1), &placement, Step(n_steps));
    Ok(ledger)
}
