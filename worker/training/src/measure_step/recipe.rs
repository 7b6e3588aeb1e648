//! The recipe whose step is measured: that of a run's options, with one rank on each device.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use m2t_common::recipe::resolve::{RecipeSource, resolve};
use m2t_common::recipe::{Base, Facts, Recipe, Request, ValueOrigin, decide, resume};
use m2t_common::{UsageError, refuse, usage};
use m2t_run_files::{RECIPE, checkpoint_recipe, read_recipe};
use m2t_weights::import::{Import, describe};
use m2t_weights::state_spec::StateSpec;

const USUAL_PRESET: &str = "8x_v100_100e";
const USUAL_IMAGES: u32 = 16;

#[derive(clap::Args, Clone, Debug)]
pub struct RecipeOptions {
    /// Recipe, as for `m2t train` [default: 8x_v100_100e, with 16 images per rank]
    #[arg(short = 'f', long, value_name = "PRESET|FILE.toml")]
    experiment: Option<String>,
    /// Measure the recipe and the network of the run in this folder
    #[arg(short, long, value_name = "DIR", conflicts_with_all = ["experiment", "init"])]
    output: Option<PathBuf>,
    /// Override a recipe key; can be repeated
    #[arg(long = "set", value_name = "KEY=VALUE")]
    sets: Vec<String>,
    /// Measure the network of these weights, or of this backbone file, with generated weights
    #[arg(long, value_name = "WEIGHTS")]
    init: Option<PathBuf>,
    /// Images per step over all ranks of the run
    #[arg(short, long, value_name = "N", conflicts_with = "batch")]
    batch_size: Option<u32>,
    /// Ranks of the run. Each device here measures one of them
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    world: Option<u32>,
    /// Images per rank [default: the recipe's]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    batch: Option<u32>,
}

impl RecipeOptions {
    pub(super) fn for_devices(&self, n_devices: u32) -> anyhow::Result<(Recipe, Arc<StateSpec>)> {
        let stored = self.output.as_deref().map(stored_recipe).transpose()?;
        let has_backbone = stored.as_ref().is_some_and(|run| run.model.backbone.is_some());
        let weights = self
            .init
            .as_ref()
            .or(self.output.as_ref().filter(|_| has_backbone));

        let mut sets = Vec::new();
        let mut backbone = None;
        if let Some(file) = weights {
            let description = describe(&Import {
                file: file.clone(),
                describe: true,
                ..Import::default()
            })?;
            sets.extend(description.facts.sets.into_iter().filter(|_| stored.is_none()));
            backbone = description.network;
        }
        sets.extend(self.sets.iter().cloned());

        let names_loss = sets.iter().any(|set| set.starts_with("loss_function"));
        let is_of_run = names_loss
            || stored.is_some()
            || self.experiment.is_some()
            || self.batch_size.or(self.world).is_some();
        let recipe = if is_of_run {
            self.of_run(stored.as_ref(), sets, n_devices)?
        } else {
            sets.insert(
                0,
                format!("batch={}", self.batch.unwrap_or(USUAL_IMAGES) * n_devices),
            );
            resolve(RecipeSource::Preset(USUAL_PRESET), &sets, Some(n_devices))?
        };

        let spec = StateSpec::of(&recipe, backbone.as_ref()).ok();
        Ok((recipe, spec.context("give the file of the backbone with --init")?))
    }

    fn of_run(
        &self,
        stored: Option<&Recipe>,
        mut sets: Vec<String>,
        n_devices: u32,
    ) -> anyhow::Result<Recipe> {
        sets.extend(self.batch_size.map(|batch| format!("batch={batch}")));
        let named = self.experiment.as_deref().unwrap_or(USUAL_PRESET);
        let is_stored = Path::new(named).ends_with(RECIPE);
        let of_file = is_stored.then(|| read_recipe(Path::new(named))).transpose()?;
        let stored = stored.or(of_file.as_ref());
        let base = match stored {
            Some(_) => Base::Automatic,
            None => Base::named(named, self.world, |path| std::fs::read_to_string(path))
                .map_err(UsageError::of)?,
        };

        let world = self.world;
        let mut request = Request { base, sets, world };
        read_loss(&mut request, Path::new(named))?;
        let whole = match stored {
            Some(stored) => resume(stored, &request),
            None => decide(&request, &Facts::default()),
        };

        let mut recipe = whole.map_err(|error| usage!("{error}"))?.recipe;
        let training = &mut recipe.training;
        if training.linear.is_some() {
            refuse!(
                "the recipe is that of a linear evaluation, and only pretraining is measured; name another"
            );
        }
        training.batch = self.batch.unwrap_or(training.batch_per_rank()) * n_devices;
        training.world = n_devices;
        // Most steps of a run train the encoder.
        training.warm_start.frozen_steps = 0;
        Ok(recipe)
    }
}

fn read_loss(request: &mut Request, experiment: &Path) -> Result<(), UsageError> {
    let path = match request.loss_file() {
        None => return Ok(()),
        Some((named, ValueOrigin::File { .. })) => experiment.with_file_name(named),
        Some((named, _)) => named.into(),
    };
    let text = m2t_system::read_at_most(&path, m2t_common::recipe::LossFunction::MOST_FILE_BYTES)
        .map_err(|error| error.to_string());
    let included = text.and_then(|text| request.include_loss(&text));
    included.map_err(|problem| usage!("cannot use the loss {}: {problem}", path.display()))
}

fn stored_recipe(run: &Path) -> anyhow::Result<Recipe> {
    m2t_run_files::require_run(run)?;
    Ok(checkpoint_recipe(run).map_or_else(|| read_recipe(&run.join(RECIPE)), Ok)?)
}
