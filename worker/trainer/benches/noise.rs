//! Measures the noise of a checkpoint's teacher targets for `cargo xtask bench noise`, as a line of JSON for each case.
//!
//! The reference is the targets of 256 views under their own statistics. Each case splits these views among ranks, which
//! blend their own statistics with a history: the statistics of 256 other views.

#![expect(clippy::print_stdout, reason = "the results go to standard output")]

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Result;
use clap::Parser;
use m2t_common::{Rank, Recipe, Slice, Step};
use m2t_data::decode::DecodeRules;
use m2t_data::loader::PrecomputedFeatures;
use m2t_data::{Cache, ElementType, Index, Loader, LoaderSettings};
use m2t_encoder::model::Networks;
use m2t_encoder::model::norm::{Statistics, TeacherNorm};
use m2t_encoder::state::{State, checkpoint, kind};
use serde_json::json;
use tch::{Kind, Tensor};

const BATCH: u32 = 256;

#[derive(Parser)]
struct Options {
    run: PathBuf,
    data: PathBuf,
    #[arg(long, value_parser = clap::value_parser!(i64).range(2..=256))]
    images_per_rank: Vec<i64>,
    /// Weight of a rank's own statistics
    #[arg(long)]
    weight: Vec<f64>,
}

fn main() -> Result<()> {
    // Cargo adds this option.
    let options = Options::parse_from(std::env::args_os().filter(|argument| argument != "--bench"));
    let (manifest, snapshot) = checkpoint::read(&checkpoint::find(&options.run))?;
    let recipe = manifest.recipe;
    let state = State::restored(&recipe, &snapshot)?;
    let network = Networks::new(&recipe, &state.spec);
    let [earlier, views] = two_batches(&recipe, &options.data)?;

    let _no_gradients = tch::no_grad_guard();
    let project = |views: &Tensor, history: &Statistics, weight: f64| {
        let mut norm = TeacherNorm::new(history, weight);
        (network.project(views, &state.teacher.views, &mut norm), norm)
    };
    let stored = &state.statistics.for_rank(Rank(0)).teacher;
    let history = project(&earlier, stored, 1.0).1.into_moments().batch;
    let (reference, _) = project(&views, &history, 1.0);
    let variance = sum_of_squares(&(&reference - reference.mean_dim(0, true, None)));
    for &n_images in &options.images_per_rank {
        for &weight in &options.weight {
            let ranks = views.split(n_images, 0);
            let targets = Vec::from_iter(ranks.iter().map(|rank| project(rank, &history, weight).0));
            let noise = sum_of_squares(&(Tensor::cat(&targets, 0) - &reference)) / variance;
            println!(
                "{}",
                json!({"images_per_rank": n_images, "weight": weight, "noise": noise})
            );
        }
    }
    Ok(())
}

/// Returns the first views of two batches, [256, 3, H, W] each.
fn two_batches(recipe: &Recipe, data: &Path) -> Result<[Tensor; 2]> {
    let index = Arc::new(Index::open(data, &Cache::usual())?);
    let mut shards = recipe.plan(index.n_samples())?.sampler;
    shards.world = 1;
    shards.batch_per_rank = BATCH;
    anyhow::ensure!(
        shards.steps_per_epoch() >= 2,
        "the data set needs {} images",
        2 * BATCH
    );
    let mut loader = Loader::start(LoaderSettings {
        index,
        decoding: DecodeRules::of(recipe),
        shards,
        slices: vec![Slice::of_rank(Rank(0), BATCH)],
        cycle: recipe.view_cycle(),
        precomputed: PrecomputedFeatures::default(),
        views: recipe.views()[..1].to_vec(),
        element: ElementType::F32,
        first_step: Step(0),
        last_step: 2,
        threads: 1,
        resident: None,
        ahead: 1,
        read_timeout: recipe.run.read_timeout,
    })?;
    let side = i64::from(recipe.training.pixels);
    let mut next = || {
        let batch = loader.next()?;
        let size = [i64::from(BATCH), side, side, 3];
        let views = Tensor::from_data_size(batch.slices[0].views[0].bytes(), &size, Kind::Float);
        anyhow::Ok(views.permute([0, 3, 1, 2]).to_kind(kind(recipe)))
    };
    Ok([next()?, next()?])
}

fn sum_of_squares(x: &Tensor) -> f64 {
    x.square().sum(Kind::Double).double_value(&[])
}
