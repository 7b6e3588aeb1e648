//! Measures how this process computes, so that a group knows which of its devices can check each other.
//!
//! The *trial* is a whole step of the run's network, shapes and optimizer, from random weights on generated inputs. It
//! depends neither on the data nor on the run's state, so a process computes it once, and can repeat it to check itself.
//! It has a state of its own, so a GPU offloads the run's state meanwhile, and needs no more memory than for a step.
//!
//! If a cuDNN plan cannot get its workspace, ATen silently caches another (`run_single_conv` in `Conv_v8.cpp`), which may
//! round differently. After a failed allocation, other bits are therefore no evidence of a fault. ATen keeps a plan per shape, so a
//! trial can restore the trust only for slices of its own size.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use m2t_common::network::Network;
use m2t_common::protocol::machine::StopRequest;
use m2t_common::recipe::schedule::Schedule;
use m2t_common::recipe::{
    Dtype, EncoderStatistics, InitialBlocks, InitialFilters, Reduction, RunConfig, WarmStart,
};
use m2t_common::{Rank, Recipe, Slice, Step};
use m2t_encoder::model::norm::MeasuringNorm;
use m2t_encoder::model::{self, Networks};
use m2t_encoder::progress;
use m2t_encoder::state::{State, activations};
use m2t_torch::cuda::{self, CudaError};
use m2t_torch::memory::{n_failed_allocations, with_offloaded};
use m2t_torch::norm::kernels::{NormKernels, Operation};
use m2t_torch::stream::download;
use m2t_torch::{TorchError, flat};
use m2t_weights::state_spec::StateSpec;
use parking_lot::Mutex;
use tch::{Device, Kind, Tensor};

use super::fingerprint::{hash, hash_of_state};
use super::objective::{self, Objective};
use super::step::{Contribution, Trainer};

/// The hash of a trial whose features are zero or whose results are not finite. It differs from that of a healthy trial,
/// but two devices that have it need not compute alike.
pub const DEGENERATE: i64 = 1;

/// Images of the steps that measure the rounding error. float64 is slow, and needs much memory.
const N_EXACT_IMAGES: u32 = 4;

/// Allocations that failed within [`RepeatableDevice::repeatably`]. Like cuDNN's plans, it belongs to the process.
static N_FAILED_REPEATABLY: AtomicI64 = AtomicI64::new(0);
/// The sizes of the slices during whose deterministic passes an allocation has failed.
static SHORT_OF_MEMORY: Mutex<BTreeSet<u32>> = Mutex::new(BTreeSet::new());

/// What a process knows about its own arithmetic.
#[derive(Default)]
pub struct Arithmetic {
    /// The keys under which it was measured.
    run: Option<RunConfig>,
    hash: Option<i64>,
    /// The device's failed allocations when `hash` was last computed.
    n_failed_allocations: i64,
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
    /// The run's large tensors on the device, whose memory the trial borrows.
    pub resident: &'a [Tensor],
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
                n_failed_allocations: trial.n_failed_allocations()?,
                run: Some(trial.recipe.run.clone()),
                ..Self::default()
            };
        } else if self.hash.is_some() && self.has_lacked_memory(trial)? {
            if trial.hash()? != self.hash {
                self.hash = None;
            }
            self.n_failed_allocations = trial.n_failed_allocations()?;
        }
        Ok(self.hash)
    }

    #[cfg(test)]
    pub(crate) fn is_known(&self) -> bool {
        self.hash.is_some()
    }

    /// Whether cuDNN may compute `slice` with other plans than on an equal device.
    pub fn may_have_other_plans(&self, trial: Trial<'_>, slice: Slice) -> Result<bool, TorchError> {
        let size = slice.n_images();
        let is_untried =
            size != trial.recipe.training.batch_per_rank() && SHORT_OF_MEMORY.lock().contains(&size);
        Ok(is_untried || self.has_lacked_memory(trial)?)
    }

    /// Whether cuDNN may have replaced a plan since the trial step.
    fn has_lacked_memory(&self, trial: Trial<'_>) -> Result<bool, TorchError> {
        Ok(trial.n_failed_allocations()? != self.n_failed_allocations)
    }

    /// Whether the trial step now gives another result than it did, and no lack of memory explains that.
    pub fn has_changed(&self, trial: Trial<'_>) -> anyhow::Result<bool> {
        let differs = self
            .hash
            .zip(trial.hash()?)
            .is_some_and(|(before, now)| before != now);
        Ok(differs && !self.has_lacked_memory(trial)?)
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
            if self.has_lacked_memory(trial)? {
                self.hash = None;
            }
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
        // A step during which a plan was replaced may have used both, which no later step does.
        for _ in 0..2 {
            let n_before = self.n_failed_allocations()?;
            let found = self.step(hash_of_step)?;
            if found.is_none() || self.n_failed_allocations()? == n_before {
                return Ok(found);
            }
        }
        Ok(None)
    }

    /// Counts those of passes with deterministic algorithms. Failures in the search for the fastest one are common, and
    /// concern other plans.
    fn n_failed_allocations(self) -> Result<i64, TorchError> {
        if self.device.always_repeats(&self.recipe.run) {
            return n_failed_allocations(self.device.device);
        }
        Ok(N_FAILED_REPEATABLY.load(Ordering::Relaxed))
    }

    /// Runs `work` on `slices`, and remembers their sizes if cuDNN may have replaced a deterministic plan.
    pub fn watching_plans<T>(self, slices: &[Slice], work: impl FnOnce() -> T) -> Result<T, TorchError> {
        let n_before = self.n_failed_allocations()?;
        let result = work();

        if self.n_failed_allocations()? != n_before {
            SHORT_OF_MEMORY
                .lock()
                .extend(slices.iter().map(|slice| slice.n_images()));
        }
        Ok(result)
    }

    /// Returns the variance of each channel in a small step.
    fn variances(self, dtype: Dtype) -> anyhow::Result<Option<Tensor>> {
        let mut recipe = self.recipe.clone();
        recipe.training.dtype = dtype;
        recipe.training.reduction = Reduction::Float;
        recipe.training.batch = recipe.training.world * N_EXACT_IMAGES;
        recipe.training.warm_start = WarmStart::default();
        recipe.training.linear = None;
        // A user's loss may need more images.
        recipe.training.loss = recipe.training.loss.built_in();
        // Only some GPUs have it.
        recipe.run.tf32 = false;

        let spec = StateSpec::of(&recipe, self.objective.encoder())?;
        let objective = objective::pretraining(&recipe, &spec);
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
        let repeatably = || self.device.repeatably(&self.recipe.run, attempt);

        match with_offloaded(self.resident, repeatably)?? {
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
        recipe.training.initial_filters = InitialFilters::Random;
        recipe.training.warm_start.frozen_steps = 0;
        let spec = StateSpec::of(&recipe, self.objective.encoder())?;
        let mut state = State::initial(&recipe, &spec, &[Rank(0)], self.device.device);
        super::loss_start::fill(&recipe, &state, None)?;
        // Trials are compared with those of other generations, which may have other stretches.
        let schedule = &self.schedule.stretched(&[]);
        state.step = Step(schedule.total_steps / 2);

        let inputs = self.objective.generated_inputs(&recipe, self.device.device);
        if recipe.training.warm_start.encoder_statistics == EncoderStatistics::Fixed
            && recipe.training.linear.is_none()
        {
            fix_batch_statistics(&recipe, &mut state, &inputs);
        }

        let mut trainer = Trainer::of_trial(&recipe, &mut state, self.objective);
        let attempt = trainer.attempt(&[inputs], schedule, StopRequest::Continue)?;

        if let Ok(reduced) = attempt.reduced {
            trainer.commit(reduced, schedule);
        }
        Ok(read(&attempt.contributions[0], trainer.state()))
    }
}

impl RepeatableDevice {
    /// Whether training itself repeats its bits.
    pub fn always_repeats(&self, run: &RunConfig) -> bool {
        run.repeats_bits(self.device.is_cuda())
    }

    /// Runs `work` with deterministic algorithms, which cuDNN chooses by its heuristics. libtorch caches their plans apart
    /// from the tuned ones, so training is as fast afterwards.
    pub fn repeatably<T>(&self, run: &RunConfig, work: impl FnOnce() -> T) -> Result<T, TorchError> {
        if self.always_repeats(run) {
            return Ok(work());
        }

        cuda::configure_repeatable(run)?;
        self.use_norms(&self.right);
        let n_before = n_failed_allocations(self.device)?;
        let result = progress::with_other_algorithms(work);
        N_FAILED_REPEATABLY.fetch_add(n_failed_allocations(self.device)? - n_before, Ordering::Relaxed);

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

/// Gives the encoder the batch statistics of `inputs`. With a variance fixed at 1, the activations of random weights shrink
/// or grow from layer to layer, beyond the range of float16. The step still runs the kernels for fixed statistics.
fn fix_batch_statistics(recipe: &Recipe, state: &mut State, inputs: &[Tensor]) {
    // The large views come first, and other kinds may have other sizes.
    let mut views = Vec::from_iter(inputs.iter().filter(|input| input.dim() == 4));
    let size = views[0].size();
    views.retain(|view| view.size() == size);
    let images = Tensor::cat(&views, 0);
    let _first = progress::first_time(state.device(), ("trial", images.size()));

    let weights = state.teacher.cast(&state.spec.layout, activations(recipe));
    let statistics = state.statistics.for_rank(Rank(0)).teacher.map(Tensor::copy);
    let mut norm = MeasuringNorm { statistics };
    let _ = tch::no_grad(|| Networks::new(recipe, &state.spec).features(&images, &weights, &mut norm));
    state.set_encoder_statistics(&norm.statistics);
}

fn hash_of_step(contribution: &Contribution, state: &State) -> i64 {
    // The features are a factor of the gradient of the first weight after the encoder.
    let spec = &state.spec;
    let first_of_head = &spec.trained.parameters[spec.encoder.after(spec.omitted).n_parameters];
    let gradient = download(&contribution.gradient);
    let has_any = |part: &Tensor| part.any().int64_value(&[]) != 0;
    // A user's loss may take only the features, and leave the heads without a gradient.
    let has_features = match has_any(&gradient.slice(0, first_of_head.offset, None, 1)) {
        true => has_any(&model::view_of_parameter(&gradient, first_of_head)),
        false => has_any(&gradient),
    };
    let is_finite = flat::largest(&gradient).is_ok_and(|largest| largest.double_value(&[0]).is_finite());

    if !has_features || !is_finite {
        return DEGENERATE;
    }
    hash(contribution.tensors()).wrapping_add(hash_of_state(state))
}

// Steps on generated images, which show how fast a recipe is and whether it fits into a device's memory.

/// Size of ImageNet, for the schedule.
pub const N_IMAGES: u64 = 1_281_167;

/// Halves the recipe's batch per rank until a pretraining step of one rank fits into the device's memory.
pub fn fitting_batch(recipe: &Recipe, backbone: Option<&Arc<Network>>, device: Device) -> Option<u32> {
    let halved = std::iter::successors(Some(recipe.training.batch_per_rank()), |n| Some(n / 2));
    // An operation that fails within `tch::no_grad` leaves gradients off.
    halved.take_while(|n| *n > 1).find(|&n| {
        matches!(
            cuda::catch_failure(|| tch::with_grad(|| try_step(recipe, backbone, n, device))),
            Ok(Ok(()))
        )
    })
}

fn try_step(
    recipe: &Recipe,
    backbone: Option<&Arc<Network>>,
    n_images: u32,
    device: Device,
) -> anyhow::Result<()> {
    let mut recipe = recipe.clone();
    recipe.training.batch = recipe.training.world * n_images;
    recipe.training.warmup_epochs = 0.0;
    // The step with the most tokens must fit.
    let [first, last] = recipe.training.drop_tokens;
    recipe.training.drop_tokens = [first.min(last); 2];
    recipe.training.linear = None;
    recipe.training.loss = recipe.training.loss.built_in();

    let spec = StateSpec::of(&recipe, backbone)?;
    let objective = objective::pretraining(&recipe, &spec);
    let mut state = State::initial(&recipe, &spec, &[Rank(0)], device);
    let mut trainer = Trainer::of_trial(&recipe, &mut state, &*objective);

    let batch = [objective.generated_inputs(&recipe, device)];
    trainer.step(&batch, &recipe.plan(N_IMAGES)?.schedule, StopRequest::Continue)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use m2t_common::recipe::resolve;
    use m2t_common::recipe::resolve::RecipeSource;

    use super::*;

    /// Applies `read` to the trial step of a small recipe with these keys.
    fn trial<T>(keys: &str, read: impl FnOnce(&Contribution, &State) -> T) -> T {
        let keys = format!("hidden_dim=16 low_dim=8 world=1 batch=4 pixels=32 {keys}");
        let sets = Vec::from_iter(keys.split(' ').map(str::to_owned));
        let recipe = resolve(RecipeSource::Preset("8x_v100_100e"), &sets, None).unwrap();
        let trial = Trial {
            recipe: &recipe,
            schedule: &recipe.plan(100).unwrap().schedule,
            objective: &*objective::pretraining(&recipe, &m2t_encoder::state::spec(&recipe)),
            device: &RepeatableDevice {
                device: Device::Cpu,
                kernels: None,
                right: Vec::new(),
                used: Vec::new(),
            },
            resident: &[],
        };
        trial.compute(read).unwrap()
    }

    #[test]
    fn fixed_statistics_keep_the_features_within_float16() {
        let keys = "arch=mobilenet_v3_small dtype=float16 initial_loss_scale=1 encoder_statistics=fixed";
        assert_ne!(trial(keys, hash_of_step), DEGENERATE);
    }

    #[test]
    fn a_zero_or_non_finite_trial_is_degenerate() {
        trial("arch=resnet18 channels=8", |contribution, state| {
            assert_ne!(hash_of_step(contribution, state), DEGENERATE);
            for value in [0.0, f64::NAN, f64::INFINITY] {
                let _ = contribution.gradient.shallow_clone().fill_(value);
                assert_eq!(hash_of_step(contribution, state), DEGENERATE, "{value}");
            }
        });
    }
}
