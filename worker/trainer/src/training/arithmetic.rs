//! Measures how this process computes, so that a group knows which of its devices can check each other.
//!
//! The *trial* is a whole step of the run's network, shapes and optimizer, from random weights on generated inputs. It
//! depends neither on the data nor on the run's state, so a process computes it once, and can repeat it to check itself.

use std::sync::Arc;

use m2t_common::protocol::machine::StopRequest;
use m2t_common::recipe::schedule::Schedule;
use m2t_common::recipe::{Dtype, InitialBlocks, RunConfig, WarmStart};
use m2t_common::{Rank, Recipe, Step};
use m2t_torch::TorchError;
use m2t_torch::collective::SingleDevice;
use m2t_torch::cuda::{self, CudaError};
use m2t_torch::norm::kernels::{NormKernels, Operation};
use m2t_torch::stream::download;
use tch::{Device, Kind, Tensor};

use super::fingerprint::{hash, hash_of_state};
use super::objective::{self, Objective};
use super::step::{Contribution, Trainer};
use crate::progress;
use crate::state::State;

/// Images of the steps that measure the rounding error. float64 is slow, and needs much memory.
const N_EXACT_IMAGES: u32 = 4;

/// What a process knows about its own arithmetic.
#[derive(Default)]
pub struct Arithmetic {
    /// The keys under which it was measured.
    run: Option<RunConfig>,
    hash: Option<i64>,
    is_repeatable: Option<bool>,
    error: Option<f64>,
}

/// What a trial step needs.
#[derive(Clone, Copy)]
pub struct Trial<'a> {
    pub recipe: &'a Recipe,
    pub schedule: &'a Schedule,
    pub objective: &'a dyn Objective,
    pub device: &'a RepeatableDevice,
}

/// A device that can be made to repeat its bits. A GPU otherwise chooses its convolutions and norms by the clock.
pub struct RepeatableDevice {
    pub device: Device,
    pub kernels: Option<&'static NormKernels>,
    /// The fused norms that are right, and those that training uses because they are also fast.
    pub right: Vec<Operation>,
    pub used: Vec<Operation>,
}

impl Arithmetic {
    /// Returns the hash of the trial step; `None` if a GPU lacks the memory for it.
    pub fn hash(&mut self, trial: Trial<'_>) -> anyhow::Result<Option<i64>> {
        if self.run.as_ref() != Some(&trial.recipe.run) {
            *self = Self {
                hash: trial.hash()?,
                run: Some(trial.recipe.run.clone()),
                ..Self::default()
            };
        }
        Ok(self.hash)
    }

    /// Whether the trial step now gives another result than it did.
    pub fn has_changed(&self, trial: Trial<'_>) -> anyhow::Result<bool> {
        Ok(self
            .hash
            .zip(trial.hash()?)
            .is_some_and(|(before, now)| before != now))
    }

    /// Whether two of three trials agree. Their hash counts from now on, so that a passing fault excludes no device.
    pub fn confirm(&mut self, trial: Trial<'_>) -> anyhow::Result<bool> {
        if let Some(known) = self.is_repeatable {
            return Ok(known);
        }

        let first = self.hash;
        let second = trial.hash()?;
        if second != first {
            self.hash = trial.hash()?;
        }
        Ok(*self.is_repeatable.insert([first, second].contains(&self.hash)))
    }

    /// Returns the typical relative distance of a forward pass from the same one in float64; 0 if it is unknown.
    pub fn error(&mut self, trial: Trial<'_>) -> anyhow::Result<f64> {
        if let Some(known) = self.error {
            return Ok(known);
        }

        let own = trial.variances(trial.recipe.training.dtype)?;
        let exact = trial.variances(Dtype::Float64)?;
        let error = own.zip(exact).map_or(0.0, |(own, exact)| {
            ((own - &exact) / exact)
                .abs()
                .median()
                .double_value(&[])
                .max(f32::EPSILON.into())
        });
        Ok(*self.error.insert(error))
    }
}

impl Trial<'_> {
    fn hash(self) -> anyhow::Result<Option<i64>> {
        self.step(|contribution, state| hash(contribution.tensors()).wrapping_add(hash_of_state(state)))
    }

    /// Returns the variance of each channel in a small step.
    fn variances(self, dtype: Dtype) -> anyhow::Result<Option<Tensor>> {
        let mut recipe = self.recipe.clone();
        recipe.training.dtype = dtype;
        recipe.training.batch_per_rank = N_EXACT_IMAGES;
        recipe.training.warm_start = WarmStart::default();
        recipe.training.linear = None;
        // Only some GPUs have it.
        recipe.run.tf32 = false;

        let objective = objective::pretraining(&recipe);
        let small = Trial {
            recipe: &recipe,
            objective: &*objective,
            ..self
        };
        let variances = small.step(|contribution, _| {
            let variances = download(&contribution.student_statistics[1]).to_kind(Kind::Double);
            variances.nan_to_num(f64::MAX, None, None)
        });

        cuda::configure(&self.recipe.run)?;
        variances
    }

    /// Computes the step, and applies `read` to its results and the state after it. Returns `None` without the memory.
    fn step<T>(self, read: impl FnOnce(&Contribution, &State) -> T) -> anyhow::Result<Option<T>> {
        // An operation that fails within `tch::no_grad` leaves gradients off.
        let attempt = || tch::with_grad(|| cuda::catch_failure(|| self.compute(read)));

        match self.device.repeatably(&self.recipe.run, attempt)? {
            Ok(result) => result.map(Some),
            Err(CudaError::OutOfMemory | CudaError::NoEngine) => {
                tracing::warn!(
                    "this GPU has no memory for a trial step, so it may train unchecked; lower the batch"
                );
                Ok(None)
            }
            Err(error) => Err(error.into()),
        }
    }

    fn compute<T>(self, read: impl FnOnce(&Contribution, &State) -> T) -> anyhow::Result<T> {
        // Zeros, frozen weights or a learning rate of 0 would hide some kernels.
        let mut recipe = self.recipe.clone();
        recipe.training.initial_blocks = InitialBlocks::Random;
        recipe.training.warm_start.frozen_steps = 0;
        let mut state = State::initial(&recipe, &[Rank(0)], self.device.device);
        state.step = Step(self.schedule.total_steps / 2);

        let inputs = self.objective.generated_inputs(&recipe, self.device.device);
        let group = Arc::new(SingleDevice::default());
        let mut trainer = Trainer::new(&recipe, &[Rank(0)], &mut state, self.objective, group);
        let attempt = trainer.attempt(&[(Rank(0), inputs)], self.schedule, StopRequest::Continue)?;

        // A result that is not finite can still be compared.
        if let Ok(reduced) = attempt.reduced {
            trainer.commit(reduced, self.schedule);
        }
        Ok(read(&attempt.contributions[0], trainer.state()))
    }
}

impl RepeatableDevice {
    /// Whether training itself repeats its bits.
    pub fn always_repeats(&self, run: &RunConfig) -> bool {
        run.deterministic || !self.device.is_cuda()
    }

    /// Runs `work` with deterministic algorithms, which cuDNN chooses by its heuristics. libtorch caches their plans apart
    /// from the tuned ones, so training is as fast afterwards.
    pub fn repeatably<T>(&self, run: &RunConfig, work: impl FnOnce() -> T) -> Result<T, TorchError> {
        if self.always_repeats(run) {
            return Ok(work());
        }

        cuda::configure_repeatable(run)?;
        self.use_norms(&self.right);
        let result = progress::with_other_algorithms(work);

        self.use_norms(&self.used);
        cuda::configure(run)?;
        Ok(result)
    }

    fn use_norms(&self, operations: &[Operation]) {
        if let Some(kernels) = self.kernels {
            kernels.use_for(operations);
        }
    }
}
