//! Measures checkpoints without training: copies a recipe's state, writes it with fsync, and reads it back.

use std::path::PathBuf;
use std::time::Instant;

use anyhow::Context;
use m2t_common::recipe::resolve::{RecipeSource, resolve};
use m2t_common::{Rank, Step};
use m2t_encoder::state::State;
use m2t_encoder::state::checkpoint::{CheckpointMetadata, load, manifest, write};
use m2t_encoder::state::frozen::BufferPool;
use m2t_torch::collective::SingleDevice;
use m2t_weights::state_spec::StateSpec;
use serde::Serialize;
use tch::Device;

#[derive(clap::Parser, Clone, Debug)]
pub struct CheckpointBenchOptions {
    /// Folder to write to; the last checkpoint stays there
    folder: PathBuf,
    /// Number of measurements
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
    /// Change a key of the recipe 8x_v100_100e
    #[arg(long = "set", value_name = "KEY=VALUE")]
    sets: Vec<String>,
}

/// Times in seconds, one per measurement.
#[derive(Clone, Debug, Default, Serialize)]
pub struct CheckpointBenchResult {
    checkpoint: PathBuf,
    n_bytes: u64,
    /// From the state in memory to the checkpoint on disk, fsync included.
    save: Vec<f64>,
    /// From the checkpoint to a new, verified state. The first measurement fetches its memory from the
    /// system, as a new trainer does. The others reuse memory.
    load: Vec<f64>,
    /// Time that training would wait for the copy of the state.
    stall: Vec<f64>,
    /// Plain copy of as many bytes in memory by one thread, for comparison.
    copy: Vec<f64>,
}

pub fn measure(options: &CheckpointBenchOptions) -> anyhow::Result<CheckpointBenchResult> {
    // Uses the allocator settings of training, so that the measured times apply to it.
    m2t_torch::memory::keep_large_blocks()?;
    let recipe = resolve(RecipeSource::Preset("8x_v100_100e"), &options.sets, None)?;
    m2t_torch::set_threads(recipe.training.threads_per_device);

    let world = recipe.training.world;
    let group = SingleDevice::default();
    let ranks = [Rank(0)];
    let spec = StateSpec::of(&recipe, None)?;
    let mut state = State::initial(&recipe, &spec, &ranks, Device::Cpu);
    let buffers = BufferPool::default();
    buffers.preallocate(state.n_frozen_bytes(world));
    let metadata = CheckpointMetadata {
        recipe: recipe.clone(),
        n_samples: 1_281_167,
        origin: None,
        measures: std::collections::BTreeMap::new(),
    };

    let from = vec![1u8; state.n_frozen_bytes(world)];
    let mut to = vec![2u8; from.len()];
    let mut answer = CheckpointBenchResult::default();
    for step in 1..=u64::from(options.runs) {
        // Each checkpoint gets a new name, as in a run. Removing the previous one is not measured.
        let _ = std::fs::remove_dir_all(&answer.checkpoint);
        state.step = Step(step);
        answer.copy.push(seconds(|| to.copy_from_slice(&from)).0);

        let began = Instant::now();
        let frozen = state.freeze(world, &group, &buffers)?;
        answer.stall.push(began.elapsed().as_secs_f64());
        let report = write(
            &options.folder,
            &frozen.into_file_order().tensor_refs(),
            &metadata,
        )?;
        answer.save.push(began.elapsed().as_secs_f64());
        answer.n_bytes = report.cost.n_bytes;
        answer.checkpoint = options.folder.join(report.name.as_str());

        let (took, loaded) = seconds(|| -> anyhow::Result<State> {
            let found = manifest(&answer.checkpoint)?;
            let blank = State::blank(&recipe, &spec, &ranks, Device::Cpu);
            Ok(load(&answer.checkpoint, &found, blank)?)
        });
        answer.load.push(took);
        state = loaded.context("cannot load the checkpoint just written")?;
    }
    Ok(answer)
}

fn seconds<T>(work: impl FnOnce() -> T) -> (f64, T) {
    let began = Instant::now();
    let done = work();
    (began.elapsed().as_secs_f64(), done)
}
