//! What a process keeps of a run between generations: its data, its objective, and the last committed state.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use m2t_common::network::Network;
use m2t_common::protocol::machine::{DatasetInfo, ObjectVersions};
use m2t_common::recipe::{EvaluationMode, LinearHead, Recipe, RecipeDigest, RunConfig, ValueRanges};
use m2t_data::run_lists::{self, BoundData};
use m2t_data::{Cache, Index, Opener, Versions, held_out, survey};
use m2t_encoder::embedding::teacher::Teacher;
use m2t_encoder::evaluation::Evaluator;
use m2t_encoder::evaluation::classes::ClassEvaluator;
use m2t_encoder::evaluation::masks::MaskEvaluator;
use m2t_encoder::state::State;
use parking_lot::Mutex;

use crate::link::input_error::{self, BACKOFF};
use crate::training::ProcessPast;
use crate::training::evaluating::Purpose;
use crate::training::objective::{Objective, function};

/// Where a trainer finds the images of its run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataSource {
    pub folder: PathBuf,
    pub bound: Option<DatasetInfo>,
    /// The folder with the run's lists of images.
    pub lists: PathBuf,
}

pub struct RunCache {
    recipe: RecipeDigest,
    pub data: Arc<RunData>,
    /// Present once a checkpoint or another device has brought it.
    pub backbone: Option<Arc<Network>>,
    pub objective: Option<Box<dyn Objective>>,
    pub teacher: Option<Teacher>,
    /// Of the run, when objective and teacher opened their caches of features.
    pub n_mismatches: u64,
    /// The whole state, between generations.
    pub state: Option<State>,
    pub past: ProcessPast,
}

impl RunCache {
    /// Returns the cache in `slot`, without what belongs to another recipe or data set.
    pub fn of<'a>(slot: &'a mut Option<Self>, recipe: &Recipe, source: &DataSource) -> &'a mut Self {
        let digest = recipe.digest();
        if slot.as_ref().is_some_and(|run| run.recipe != digest) {
            *slot = None;
        }

        let run = slot.get_or_insert_with(|| Self {
            recipe: digest,
            data: RunData::of(recipe, source),
            backbone: None,
            objective: None,
            teacher: None,
            n_mismatches: 0,
            state: None,
            past: ProcessPast::default(),
        });

        if run.data.source.bound != source.bound {
            run.objective = None;
            run.teacher = None;
        }
        if run.data.source != *source {
            run.data = RunData::of(recipe, source);
        }
        run
    }

    /// Returns the encoder that the run trains or evaluates, if this process has it.
    pub fn encoder(&self) -> Option<&Arc<Network>> {
        self.backbone
            .as_ref()
            .or_else(|| self.objective.as_ref()?.encoder())
    }

    /// Makes the next generation take its state from a peer or a checkpoint.
    pub fn forget_state(&mut self) {
        self.state = None;
    }

    /// Takes the ranges of another machine's data, and forgets what was made with its own.
    pub fn adopt_ranges(&mut self, ranges: ValueRanges) {
        *self.data.measured.lock() = Some(ranges);
        self.data.evaluators.lock().clear();
        self.objective = None;
        self.teacher = None;
    }
}

/// Data that a process reads once, and only if the recipe needs it.
pub struct RunData {
    recipe: Recipe,
    source: DataSource,
    index: Mutex<Option<Arc<Index>>>,
    measured: Mutex<Option<ValueRanges>>,
    /// `Some(None)` if the images have no labels.
    held_out: Mutex<Option<Option<Index>>>,
    /// With the keys for which they were made. They remember what they have found out about the images.
    evaluators: Mutex<BTreeMap<Purpose, (RunConfig, Evaluator)>>,
    versions: Mutex<Option<Arc<Versions>>>,
    pub(super) loss_trial: Mutex<Option<()>>,
}

impl RunData {
    fn of(recipe: &Recipe, source: &DataSource) -> Arc<Self> {
        Arc::new(Self {
            recipe: recipe.clone(),
            source: source.clone(),
            index: Mutex::default(),
            measured: Mutex::default(),
            held_out: Mutex::default(),
            evaluators: Mutex::default(),
            versions: Mutex::default(),
            loss_trial: Mutex::default(),
        })
    }

    pub fn index(&self) -> anyhow::Result<Arc<Index>> {
        once(&self.index, || {
            let DataSource { folder, bound, lists } = &self.source;
            let bound = bound.as_ref().map(|info| BoundData { info, lists });
            let index = Opener::new(&Cache::usual()).open_for_run(folder, &self.recipe, bound);
            let index = index.context("cannot read the data folder's index")?;

            for note in run_lists::claim_notes(&index, lists) {
                tracing::warn!("data folder {}: {note}", folder.display());
            }

            // A grid then trains alike on every form of a data set, and on every class.
            let is_grid = self
                .recipe
                .training
                .linear
                .as_ref()
                .is_some_and(LinearHead::is_grid);
            if !is_grid {
                return Ok(Arc::new(index));
            }
            let kept_out = self.recipe.plan(index.n_samples())?.sampler.kept_out();
            Ok(Arc::new(
                index.in_label_order().sparing_classes(&kept_out.collect()),
            ))
        })
    }

    /// Like [`Self::index`], but fails if this process has listed other versions of a bucket's objects than the `accepted`
    /// ones, or than the run in `output` began with.
    pub fn verified_index(&self, output: &Path, accepted: &[ObjectVersions]) -> anyhow::Result<Arc<Index>> {
        let train = self.index()?;
        // Held-out images on a disk are opened only when they are needed.
        if !train.is_in_bucket() && !held_out::is_named_in_bucket(&self.recipe) {
            return Ok(train);
        }

        let held_out = self.held_out(&self.recipe, &train)?;
        let list = || Ok(Arc::new(Versions::of(&train, held_out.as_ref(), output)));
        let versions = once(&self.versions, list)?;
        patiently(|| Ok(versions.verify_against(accepted)?))?;
        Ok(train)
    }

    fn held_out(&self, recipe: &Recipe, train: &Index) -> anyhow::Result<Option<Index>> {
        once(&self.held_out, || {
            Ok(held_out::of_run(recipe, train, &Cache::usual())?)
        })
    }

    /// Returns `recipe` with the ranges that it leaves to the training images. Every device measures the same.
    pub fn with_ranges(&self, recipe: &Recipe) -> anyhow::Result<Recipe> {
        let index = self.index()?;
        let measure = || Ok(survey::measure_ranges(&index, &recipe.images)?);
        Ok(Recipe {
            measured: once(&self.measured, measure)?,
            ..recipe.clone()
        })
    }

    /// Fails unless the recipe's loss runs on the images that it will see.
    pub fn try_loss(&self, recipe: &Recipe) -> anyhow::Result<()> {
        let n_images = if recipe.loss_sees_batch() {
            recipe.training.batch
        } else {
            recipe.training.batch_per_rank()
        };
        once(&self.loss_trial, || function::admit(recipe, n_images))
    }

    /// Returns `None` if the recipe has no such evaluation. After a failure, the next generation looks again.
    pub fn evaluator(&self, recipe: &Recipe, purpose: Purpose) -> anyhow::Result<Option<Evaluator>> {
        if let Some((run, kept)) = self.evaluators.lock().get(&purpose)
            && *run == recipe.run
        {
            return Ok(Some(kept.clone()));
        }

        let train = self.index()?;
        let evaluator: Evaluator = match purpose {
            Purpose::Masks if recipe.run.evaluate_masks && recipe.training.linear.is_none() => {
                patiently(|| MaskEvaluator::of_run(recipe, &self.source.folder, &train))?.into()
            }
            Purpose::Classes if recipe.run.evaluate != EvaluationMode::Off => {
                match self.held_out(recipe, &train)? {
                    Some(labelled) => ClassEvaluator::of_run(recipe, &train, &labelled)?.into(),
                    None => return Ok(None),
                }
            }
            // Training does not wait for the images of an online probe.
            Purpose::OnlineProbe if recipe.has_online_probe() => {
                ClassEvaluator::of_online_probe(recipe, &train)?.into()
            }
            _ => return Ok(None),
        };
        let kept = (recipe.run.clone(), evaluator.clone());
        self.evaluators.lock().insert(purpose, kept);
        Ok(Some(evaluator))
    }
}

/// Returns the value in `slot`, which it reads if nobody has. Waits for other callers that are reading it.
fn once<T: Clone>(slot: &Mutex<Option<T>>, read: impl Fn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let mut known = slot.lock();
    if let Some(value) = &*known {
        return Ok(value.clone());
    }
    Ok(known.insert(patiently(read)?).clone())
}

/// Reads again as long as the storage is away.
fn patiently<T>(read: impl Fn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let mut backoff = BACKOFF;
    loop {
        match read() {
            Err(error) if input_error::is_of_storage(&error) => {
                let pause = backoff.next_pause();
                tracing::warn!("{error:#}; trying again in {} s", pause.as_secs());
                std::thread::sleep(pause);
            }
            result => return result,
        }
    }
}
