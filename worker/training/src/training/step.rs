//! One training step as a transaction.
//!
//! ```text
//! begin ─► forward_backward (each hosted slice) ─► reduce (sums, Muon's steps, and their proof) ─► commit
//!   └── any failure, or an overflow of float16: drop `PendingStep` ──┘
//! ```
//! Nothing changes the state before `commit`, and `commit` cannot fail. A device runs its slices one after the
//! other. The last one's gradients are reduced, bucket by bucket, while its backward pass runs. A slice's gradient,
//! loss and statistics count by its [`Slice::weight`], which is 1 for a whole rank.

mod contribution;
mod gathering;
mod gradients;
mod loss_scale;
mod pass;
mod reducing;
mod synchronising;
mod waits;
mod weights;

use std::sync::Arc;

use m2t_common::network::layout::LayoutPrefix;
use m2t_common::protocol::machine::StopRequest;
use m2t_common::protocol::report::LossScaling;
use m2t_common::protocol::verification::PassedCheck;
use m2t_common::quality::Measures;
use m2t_common::recipe::schedule::Schedule;
use m2t_common::recipe::{Recipe, SynchronisedNorms, WarmStart};
use m2t_common::{Rank, Slice};
use m2t_encoder::state::{State, activations, trained_part};
use m2t_torch::TorchError;
use m2t_torch::collective::{Collective, SingleDevice};
use m2t_torch::stream::Moment;
use tch::{Kind, Tensor};

use crate::training::objective::batch_statistics;
use crate::training::objective::views::ViewObjective;
use crate::training::objective::{Backward, Objective, SliceOutput};
use crate::training::online_probe::Examples;
use crate::training::optimizer::{self, Optimizer, Update};
use crate::training::reduction::buckets::{BucketReadiness, Buckets, GradientReducer, ReducerThread};
use crate::training::reduction::{StepError, Summation};
use gathering::Gathered;
use gradients::GradientBuffers;
use loss_scale::LossScale;
use pass::Pass;
use synchronising::NormExchange;
use waits::PeerWaits;
use weights::Weights;

pub use contribution::Contribution;
pub use reducing::{ReducedStep, ReductionTiming};

/// Trains the slices of one device, in a group. It borrows the state, which is always that of the last commit.
pub struct Trainer<'a> {
    state: &'a mut State,
    /// Takes the place of `state` in the next step, and replaces it at that step's commit.
    prepared: Option<State>,
    pub objective: &'a dyn Objective,
    /// Whether this device, the first of its group, asks for a checkpoint after the next step.
    pub wants_checkpoint: bool,
    /// For the online probe, the [`super::online_probe::classes`] of each hosted slice in the next step.
    pub classes: Vec<Vec<f32>>,
    n_images: u64,
    slices: Vec<Slice>,
    activations: Kind,
    loss_scale: Option<LossScale>,
    optimizer: Box<dyn Optimizer>,
    warm_start: WarmStart,
    projector_lr_share: f64,
    weight_decay_growth: f64,
    /// The limits of the whole gradient's norm, and of each parameter's. 0 is no limit.
    clip_grad_norm: f64,
    clip_each_norm: f64,
    summation: Summation,
    /// Whatever waits for the group between two commits must count here.
    pub waits: Arc<PeerWaits>,
    /// The objective again, if the slices exchange their outputs for its loss.
    gathering: Option<&'a dyn ViewObjective>,
    /// The outputs of the whole batch in the last attempt, from which a check computes the loss again.
    table: Option<Tensor>,
    synchronised: SynchronisedNorms,
    /// The exchanges of the last attempt, if norms are synchronised with other devices.
    norms: Option<Arc<NormExchange>>,
    /// Whether its one rank stands for the whole batch.
    is_trial: bool,
    /// The first layers, whose statistics the recipe fixes.
    fixed: LayoutPrefix,
    /// For the `frozen_steps`, and for all later ones.
    buckets: [Buckets; 2],
    has_momentum_teacher: bool,
    weights: Weights,
    gradients: GradientBuffers,
    reducer: ReducerThread,
}

/// A device's part of every batch.
#[derive(Clone, Debug)]
pub struct Share {
    /// At least one, in batch order.
    pub own: Vec<Slice>,
    /// Number of slices of all devices.
    pub n_slices: u32,
}

/// The results of a step before its commit. If they are dropped, the step has no effect on the state.
#[derive(Debug)]
struct PendingStep {
    outputs: Vec<(Slice, SliceOutput)>,
    gathered: Option<Gathered>,
    examples: Option<Examples>,
    /// The reduction, and when it started.
    reducer: Option<(GradientReducer, Result<Moment, TorchError>)>,
    readiness: Arc<BucketReadiness>,
}

/// A step that is computed and reduced, but not committed.
#[derive(Debug)]
pub struct Attempt {
    /// Of this device's slices.
    pub contributions: Vec<Contribution>,
    pub reduced: Result<ReducedStep, StepError>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Committed {
    /// Mean over all images.
    pub loss: f64,
    pub loss_by_rank: Vec<f64>,
    pub loss_parts: Measures,
    /// L2 norm of the averaged gradient.
    pub gradient_norm: f64,
    pub scaling: Option<LossScaling>,
    pub timing: ReductionTiming,
    /// The strongest request of any device. All devices follow it now.
    pub stop_request: StopRequest,
    pub is_checkpoint_wanted: bool,
    /// Set by the training loop if it has verified the step.
    pub check: Option<PassedCheck>,
}

impl<'a> Trainer<'a> {
    /// Trains whole ranks.
    pub fn new(
        recipe: &Recipe,
        ranks: &[Rank],
        state: &'a mut State,
        objective: &'a dyn Objective,
        group: Arc<dyn Collective>,
    ) -> Self {
        let slice = |rank: &Rank| Slice::of_rank(*rank, recipe.training.batch_per_rank());
        let share = Share {
            own: ranks.iter().map(slice).collect(),
            n_slices: recipe.training.world,
        };
        Self::of_share(recipe, share, state, objective, group)
    }

    /// Takes trial steps, in which the first rank stands for the whole batch.
    pub fn of_trial(recipe: &Recipe, state: &'a mut State, objective: &'a dyn Objective) -> Self {
        let group = Arc::new(SingleDevice::default());
        Self {
            is_trial: true,
            ..Self::new(recipe, &[Rank(0)], state, objective, group)
        }
    }

    pub fn of_share(
        recipe: &Recipe,
        share: Share,
        state: &'a mut State,
        objective: &'a dyn Objective,
        group: Arc<dyn Collective>,
    ) -> Self {
        let spec = &state.spec;
        let training = &recipe.training;
        let summation = Summation {
            reduction: if state.device().is_cuda() {
                recipe.reduction_on_gpus()
            } else {
                training.reduction
            },
            world: training.world,
            n_slices: share.n_slices,
            group,
        };
        let buckets = [spec.encoder, spec.first_layers(&training.warm_start)].map(|frozen| {
            Buckets::new(
                &spec.trained,
                frozen.after(spec.omitted),
                &summation,
                state.device(),
            )
        });

        let has_momentum_teacher = recipe.method().has_momentum_teacher();
        let gathers = recipe.gathers_outputs(share.n_slices);
        let synchronised = recipe.synchronised_norms();
        assert!(
            share.own.len() == 1 || !synchronised.any(),
            "a synchronised norm needs all images of its device in one pass"
        );
        Self {
            gathering: objective.of_views().filter(|_| gathers),
            table: None,
            synchronised,
            norms: None,
            is_trial: false,
            fixed: spec.with_fixed_statistics(&training.warm_start),
            waits: Arc::new(PeerWaits::of(&*summation.group)),
            buckets,
            has_momentum_teacher,
            weights: Weights::of(
                state,
                activations(recipe),
                has_momentum_teacher.then_some(&state.teacher),
            ),
            gradients: GradientBuffers::new(state, share.own.len(), &recipe.run, &summation),
            reducer: ReducerThread::spawn(),
            optimizer: optimizer::of(training, spec, state.device()),
            warm_start: training.warm_start,
            projector_lr_share: training.projector_lr_share,
            weight_decay_growth: training.weight_decay_growth,
            clip_grad_norm: training.clip_grad_norm * f64::from(!training.clip_each_parameter),
            clip_each_norm: training.clip_grad_norm * f64::from(training.clip_each_parameter),
            summation,
            slices: share.own,
            activations: activations(recipe),
            loss_scale: LossScale::of(state),
            state,
            prepared: None,
            wants_checkpoint: false,
            classes: Vec::new(),
            n_images: recipe.global_batch(),
            objective,
        }
    }

    /// Lets the next step begin from `prepared` instead of the state, which stays as it is until the commit.
    pub fn begin_from(&mut self, prepared: State) {
        self.weights = Weights::of(
            &prepared,
            self.activations,
            self.has_momentum_teacher.then_some(&prepared.teacher),
        );
        self.prepared = Some(prepared);
    }

    /// Returns the state that the next step begins from.
    pub fn start(&self) -> &State {
        self.prepared.as_ref().unwrap_or(self.state)
    }

    fn adopt_prepared(&mut self) {
        if let Some(prepared) = self.prepared.take() {
            *self.state = prepared;
        }
    }

    /// Runs one step as a transaction. `batch` has the [`Objective::inputs`] of each hosted slice.
    pub fn step(
        &mut self,
        batch: &[Vec<Tensor>],
        at: &Schedule,
        stop_request: StopRequest,
    ) -> Result<Committed, StepError> {
        let reduced = self.attempt(batch, at, stop_request)?.reduced?;
        Ok(self.commit(reduced, at)) // optimizer, statistics, teacher, step + 1
    }

    /// Computes and reduces a step, and does so again for as long as its gradient overflows. All devices have the same
    /// sums, so they repeat it together.
    pub fn attempt(
        &mut self,
        batch: &[Vec<Tensor>],
        at: &Schedule,
        stop_request: StopRequest,
    ) -> Result<Attempt, StepError> {
        self.loss_scale.iter_mut().for_each(LossScale::reset);
        loop {
            let pending = self.compute(batch, at)?;
            let mut contributions = self.contributions(&pending);
            let reduced = self.reduce(pending, at, stop_request); // gradients, statistics, losses over all slices
            for (contribution, &slice) in contributions.iter_mut().zip(&self.slices) {
                contribution.matrix_steps = self.matrix_steps(slice, reduced.as_ref().ok());
            }

            match (&reduced, &mut self.loss_scale) {
                (Err(StepError::Overflow), Some(scale)) => scale.fall(),
                _ => {
                    return Ok(Attempt {
                        contributions,
                        reduced,
                    });
                }
            }
        }
    }

    /// Runs the forward and backward passes of all hosted slices.
    fn compute(&mut self, batch: &[Vec<Tensor>], at: &Schedule) -> Result<PendingStep, StepError> {
        let mut pending = self.begin();
        self.table = None;
        let has_peers = self.synchronised.any() && self.group().size() > 1;
        self.norms = has_peers.then(|| NormExchange::with(&self.summation, &self.waits));

        if let Some(objective) = self.gathering {
            pending.gathered = Some(self.gather_and_learn(&mut pending, objective, batch, at)?);
            return Ok(pending);
        }

        for inputs in batch {
            self.add_slice(&mut pending, inputs, at, |pass, backward| {
                pass.forward_backward(backward)
            })?;
        }
        Ok(pending)
    }

    fn begin(&self) -> PendingStep {
        self.weights.refresh();
        PendingStep {
            outputs: Vec::new(),
            gathered: None,
            examples: None,
            reducer: None,
            readiness: Arc::clone(&self.buckets().readiness),
        }
    }

    /// Runs the `passes` of one hosted slice. Call it once for each, in ascending order. The last one also starts the reduction.
    fn add_slice(
        &mut self,
        pending: &mut PendingStep,
        inputs: &[Tensor],
        at: &Schedule,
        passes: impl FnOnce(&Pass<'_>, Backward<'_>) -> Result<SliceOutput, StepError>,
    ) -> Result<(), StepError> {
        let local_index = pending.outputs.len();
        self.gradients.make_room_for(local_index)?;
        let pass = self.pass(local_index, inputs, at)?;
        let slice = pass.slice;

        // The last pass of the last slice fills the buckets. All devices must start their collectives in one order, so the buckets
        // wait for the end of a backward pass that has its own.
        let is_last = local_index + 1 == self.slices.len();
        let must_wait = self.synchronised.student && self.norms.is_some();
        let spec = &self.state.spec;
        let mut output = pass.learn(passes, || {
            if is_last && !must_wait {
                let done = self.objective.done_before_last_pass();
                pending.reducer = Some(self.start_reduction(done.chain(spec.loss_parameters.clone())));
            }
        })?;
        if must_wait {
            let first = spec.omitted.n_parameters + self.buckets().n_frozen;
            pending.reducer = Some(self.start_reduction(first..spec.layout.parameters.len()));
        }

        if let Some(features) = output.features.take()
            && let Some(probe) = &self.start().online_probe
        {
            let examples = pending
                .examples
                .get_or_insert_with(|| Examples::blank(probe, self.n_images));
            examples.fill(slice, &features, &self.classes[local_index]);
        }

        pending.outputs.push((slice, output));
        Ok(())
    }

    /// Starts to sum the buckets, and returns the moment. `complete` are the parameters of the layout that get no further gradient.
    fn start_reduction(
        &self,
        complete: impl Iterator<Item = usize>,
    ) -> (GradientReducer, Result<Moment, TorchError>) {
        let terms = self.gradients.terms(&self.summation);
        let reducer = self.reducer.start(self.buckets(), terms, &self.summation);

        let device = self.state.device();
        for parameter in complete {
            let trained = parameter - self.state.spec.omitted.n_parameters;
            self.buckets().readiness.mark_ready(trained, device);
        }
        (reducer, Moment::record(device))
    }

    /// Returns the pass of a hosted slice in the next step. Fails if the group is broken, to spare work on a step that cannot finish.
    fn pass<'b>(
        &'b self,
        local_index: usize,
        inputs: &'b [Tensor],
        at: &'b Schedule,
    ) -> Result<Pass<'b>, TorchError> {
        self.group().check_health()?;
        let slice = self.slices[local_index];
        Ok(Pass {
            trainer: self,
            slice,
            inputs,
            statistics: self.start().statistics.for_rank(slice.first_rank()),
            at,
            gradient: self.gradients.of_slice(local_index),
            norms: self.norms.clone(),
        })
    }

    /// Returns the buckets of the next step.
    fn buckets(&self) -> &Buckets {
        let trains_encoder = self.warm_start.share_at(self.state.step).is_some();
        &self.buckets[usize::from(trains_encoder)]
    }

    /// Updates optimizer, statistics and teacher. It cannot fail.
    pub fn commit(&mut self, mut reduced: ReducedStep, at: &Schedule) -> Committed {
        self.adopt_prepared();
        let waited = self.waits.take();

        let state = &mut *self.state;
        let values = reduced.values;
        let step = state.step;
        let world = self.summation.world;

        tch::no_grad(|| {
            if self.clip_each_norm > 0.0 {
                optimizer::clip_each(&reduced.gradient, &state.spec.trained, self.clip_each_norm);
            }
            self.optimizer.update(Update {
                decay_growth: optimizer::decay_growth(self.weight_decay_growth, at.share_after(step)),
                layout: &state.spec.trained,
                parameters: &mut trained_part(&state.spec, &state.student.flat),
                buffers: state.buffers.iter_mut().map(|(_, buffer)| buffer).collect(),
                clipping: reduced.clipping,
                matrix_steps: reduced.matrix_steps.as_ref(),
                gradient: &mut reduced.gradient,
                learning_rate: at.at(step).learning_rate,
                parts: optimizer::parts(&state.spec, &self.warm_start, self.projector_lr_share, step),
            });
            let n_fixed = self.fixed.n_channels;
            batch_statistics::commit(
                &mut state.statistics,
                reduced.changes,
                values.vectors,
                world,
                n_fixed,
            );
            state
                .teacher
                .ema_update(&state.student, at.teacher_momentum(step));
            if let Some((buffers, next)) = state.loss_buffers.as_mut().zip(reduced.loss_buffers) {
                buffers.copy_(&next);
            }
            if let Some((probe, examples)) = state.online_probe.as_mut().zip(reduced.examples) {
                probe.learn(&examples.rows, at.share_after(step));
            }
        });
        state.step = step.next();

        let scaling = self.loss_scale.map(|scale| scale.attempt);
        if let Some((scale, stored)) = self.loss_scale.as_mut().zip(state.loss_scale.as_mut()) {
            let _ = stored.fill_(scale.advance(state.step));
        }

        Committed {
            scaling,
            loss: values.loss_by_rank.iter().sum::<f64>() / f64::from(world),
            loss_by_rank: values.loss_by_rank,
            loss_parts: values.loss_parts,
            gradient_norm: values.gradient_norm,
            timing: ReductionTiming {
                peer_wait: waited.by_device,
                blocked: waited.by_host + reduced.timing.blocked,
                ..reduced.timing
            },
            stop_request: values.stop_request,
            is_checkpoint_wanted: values.is_checkpoint_wanted,
            check: None,
        }
    }

    /// Counts a step that was dropped, and changes nothing else than [`Self::begin_from`] asked for.
    pub fn skip(&mut self, stop_request: StopRequest) -> Committed {
        self.adopt_prepared();
        self.waits.take();
        self.state.step = self.state.step.next();

        Committed {
            loss: f64::NAN,
            loss_by_rank: vec![f64::NAN; self.summation.world as usize],
            loss_parts: Measures::new(),
            gradient_norm: f64::NAN,
            scaling: None,
            timing: ReductionTiming::default(),
            stop_request,
            is_checkpoint_wanted: false,
            check: None,
        }
    }

    /// Returns the state of the last commit.
    pub fn state(&self) -> &State {
        self.state
    }

    /// Returns the large tensors that stay on the device between steps.
    pub fn resident(&self) -> Vec<Tensor> {
        let mut vectors = self.state.vectors();
        vectors.extend(self.weights.copies());
        vectors.extend(self.gradients.parts());
        vectors
    }

    pub fn group(&self) -> &dyn Collective {
        &*self.summation.group
    }
}

impl Drop for PendingStep {
    /// Ends the wait of a running reduction, whose own drop waits for it.
    fn drop(&mut self) {
        self.readiness.disarm();
    }
}

#[cfg(test)]
mod tests;
