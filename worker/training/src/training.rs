//! The training loop of a device in its group. It ends after the last step, by a stop request or a failure.

mod agreement;
pub mod arithmetic;
pub mod context;
pub mod evaluating;
pub mod feed;
pub mod fingerprint;
pub mod group_exit;
mod judging;
pub mod loss_start;
mod matching;
mod memory;
pub mod objective;
pub mod online_probe;
pub mod optimizer;
pub mod reduction;
pub mod resident;
pub mod slice_images;
pub mod step;
mod teacher_pass;
mod upkeep;
mod verification;
pub mod writer;

use std::cell::Cell;
use std::time::{Duration, Instant};

use itertools::Itertools;
use m2t_common::Step;
use m2t_common::protocol::machine::{StateSource, StopRequest};
use m2t_common::protocol::report::{DATA_WAIT_THRESHOLD, DeviceEvent, RankSamples, ReplacedFile, StepReport};
use m2t_common::protocol::trainer::OutputKind;
use m2t_common::quality::{MeasureLog, Measures};
use m2t_common::recipe::{Dtype, LedgerDetail, MAX_SKIPPED_STEPS, OnNotFinite};
use m2t_data::{Batch, Index, LoadError};
use m2t_encoder::embedding::Chunk;
use m2t_encoder::embedding::teacher::Teacher;
use m2t_encoder::evaluation::Evaluator;
use m2t_encoder::evaluation::masks::MaskEvaluator;
use m2t_encoder::state::checkpoint::CheckpointMetadata;
use m2t_torch::collective::ReduceOp;
use m2t_torch::{TorchError, flat};
use tch::Tensor;

use crate::link::input_error::InputError;
use crate::training::context::GenerationContext;
use crate::training::feed::{DeviceBatch, Feed};
use crate::training::group_exit::GroupExit;
use crate::training::reduction::StepError;
use crate::training::slice_images::SliceImages;
use crate::training::step::{Attempt, Committed, Trainer};
use arithmetic::{Arithmetic, RepeatableDevice};
use memory::within_memory;
use online_probe::ProbeEvaluator;
use upkeep::UpkeepClock;
use verification::OwnStep;
use writer::{CheckpointJob, CheckpointWriter, WritePolicy};

/// With a weight this large, a step that is not finite shows a divergence, and not a bad batch. Those of trained networks
/// stay below a few hundred.
const DIVERGED_WEIGHT: f64 = 1e3;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GenerationEnd {
    /// The device has sent its last event, and the process ends.
    Done,
    /// The device left the group, and waits for the next generation.
    LeftGroup {
        /// Cause, if the group broke.
        broken: Option<String>,
    },
}

/// What a process remembers of its earlier generations, besides the state.
#[derive(Default)]
pub struct ProcessPast {
    pub arithmetic: Arithmetic,
    has_trained: bool,
    /// Whether no mismatch may undo its last step, and no checkpoint has that yet.
    owes_fallback: bool,
    clock: UpkeepClock,
    /// Those that led to its state, as far as it has taken or loaded them. Checkpoints carry them.
    measures: MeasureLog,
}

pub struct TrainingLoop<'a> {
    pub context: &'a GenerationContext<'a>,
    pub trainer: Trainer<'a>,
    pub writer: &'a mut CheckpointWriter,
    /// `None` if the recipe disables periodic evaluations.
    pub evaluator: Option<&'a Evaluator>,
    /// `None` unless the recipe evaluates on masks. An error fails each evaluation, but not the run.
    pub mask_evaluator: Option<&'a anyhow::Result<MaskEvaluator>>,
    /// `None` unless the recipe has an online probe.
    pub probe_evaluator: Option<&'a ProbeEvaluator>,
    /// `None` unless the run distils.
    pub teacher: Option<&'a Teacher>,
    pub device: &'a RepeatableDevice,
    /// The model of its GPU or processor.
    pub model: String,
    pub past: &'a mut ProcessPast,
    /// The newest hash of the state, with its step.
    pub hashed: Cell<Option<(Step, i64)>>,
    /// A number for each device, equal on those that compute alike. Empty until the devices have compared themselves.
    pub classes: Vec<i64>,
    /// Number of steps in a row that were not finite.
    pub n_skipped: u32,
}

impl TrainingLoop<'_> {
    /// Trains to the end of the generation. If it fails, only committed steps have been reported.
    pub fn run(&mut self, feed: &mut Feed) -> Result<GenerationEnd, GroupExit> {
        if self.trainer.group().index() == 0 {
            let n_bytes = self.trainer.state().n_frozen_bytes(self.world());
            self.writer.preallocate(n_bytes);
        }

        self.recall_measures()?;

        // A group that only saves its state must not need data for another step.
        let mut stop_request = self.agree()?;
        if stop_request == StopRequest::Continue && !self.is_last() && self.verifies() {
            self.compare_arithmetic()?;
            self.save_accepted_steps()?;
        }

        if stop_request == StopRequest::Continue || self.is_last() {
            stop_request = stop_request.max(self.look_for_copies()?);
        }
        let evaluates_first = self.is_evaluation_the_shorter_pass();
        if stop_request == StopRequest::Continue && evaluates_first {
            stop_request = self.evaluate()?;
        }
        if stop_request == StopRequest::Continue {
            stop_request = self.fill_teachers_cache()?;
        }
        if !evaluates_first && (stop_request == StopRequest::Continue || self.is_last()) {
            // The evaluation of this step may have been interrupted in an earlier generation.
            stop_request = stop_request.max(self.evaluate()?);
        }
        if stop_request == StopRequest::Continue && !self.is_last() {
            self.agree_on_mean()?;
        }

        if stop_request == StopRequest::Continue || self.is_last() {
            self.make_up_for_measurement()?;
        }

        let is_beginning = self.step() == Step(0) && stop_request == StopRequest::Continue;
        let initial_measures = if is_beginning && self.is_measurement() {
            self.measure()?
        } else {
            Measures::new()
        };
        if is_beginning {
            self.match_statistics()?;
            let config = self.context.config;
            if let Some(state) = loss_start::prepared(
                &config.recipe,
                self.trainer.start(),
                &config.output,
                self.trainer.group(),
            )? {
                self.trainer.begin_from(state);
            }
        }

        if !matches!(self.context.config.start_from, StateSource::Peer { .. }) {
            self.past.clock.saved_at = Some(Instant::now());
        }
        self.take_steps(feed, stop_request, initial_measures)
    }

    fn take_steps(
        &mut self,
        feed: &mut Feed,
        mut stop_request: StopRequest,
        mut initial_measures: Measures,
    ) -> Result<GenerationEnd, GroupExit> {
        let mut began = Instant::now();
        let mut step_time = Duration::ZERO;
        while !self.is_last() && stop_request == StopRequest::Continue {
            let loaded = within_memory(self.context, &[], || feed.batch(|event| self.context.send(event)))?;
            let by_time = self.due_by_time(step_time);
            self.trainer.wants_checkpoint = by_time.is_some() && self.trainer.group().index() == 0;
            let Some(committed) = self
                .trial()
                .watching_plans(&self.context.own_slices, || self.train_on(&loaded))??
            else {
                return self.end();
            };
            stop_request = committed.stop_request;
            let is_verified = committed.check.is_some();
            // Only the policy of the first device has an effect.
            let by_time = committed
                .is_checkpoint_wanted
                .then(|| by_time.unwrap_or(WritePolicy::Fallback));
            self.note_commit();

            step_time = began.elapsed();
            let mut report = self.report(committed, &loaded.batch, step_time);
            report.initial_measures = std::mem::take(&mut initial_measures);
            // The step is committed, so it is reported even if the group breaks now.
            let completed = self.complete(&mut report);
            m2t_program::log::set_context("step", report.step.0);
            self.context.send(DeviceEvent::Stepped(report));
            began = Instant::now();

            // `end` writes the last checkpoint. After a regroup, the next generation writes a fallback that is owed.
            let goes_on = !self.is_last() && stop_request == StopRequest::Continue;
            let ends = self.is_last() || stop_request == StopRequest::Stop;
            let owed =
                (goes_on && self.verifies() && self.past.owes_fallback).then_some(WritePolicy::Fallback);
            if !ends && let Some(policy) = self.due_by_step().or(by_time).or(owed) {
                // The run may go back to it, and the check has not covered the commit.
                if !is_verified || self.is_writer_confirmed()? {
                    self.checkpoint(policy)?;
                } else {
                    tracing::warn!(
                        "step {} gets no checkpoint: the devices' states differ, and the next check rules on them",
                        self.step()
                    );
                }
                self.past.owes_fallback = false;
            }

            completed?;
            if goes_on || self.is_last() {
                stop_request = stop_request.max(self.evaluate()?);
            }
        }

        if stop_request == StopRequest::Quiesce && !self.is_last() {
            return Ok(GenerationEnd::LeftGroup { broken: None });
        }
        self.end()
    }

    fn note_commit(&mut self) {
        let every = self.context.config.recipe.run.verify_every;
        let is_final = !self.verifies() || self.step().0.is_multiple_of(every);

        self.past.has_trained = true;
        // If every step is verified, none is ever in doubt.
        self.past.owes_fallback = is_final && every > 1;
    }

    /// Adds to a report what needs the group.
    fn complete(&mut self, report: &mut StepReport) -> Result<(), GroupExit> {
        if self.context.config.recipe.is_desync_check(self.step()) {
            // The states of sound devices drift apart if their optimizers round differently.
            let is_comparable = !self.is_mixed() || self.hashes_of_states()?.iter().all_equal();
            if is_comparable {
                report.state_digest = Some(format!("{:016x}", self.state_hash()));
            }
        }

        if self.is_measurement() {
            report.measures.extend(self.measure()?);
        }
        Ok(())
    }

    /// Runs a step. Returns `None` if it was dropped, and the run must not go on.
    fn train_on(&mut self, loaded: &DeviceBatch) -> Result<Option<Committed>, GroupExit> {
        let DeviceBatch { batch, uploaded } = loaded;
        let inputs = within_memory(self.context, &[], || self.inputs(batch, uploaded))?;
        if self.trainer.state().online_probe.is_some() {
            self.trainer.classes = self.of_each_slice(batch, uploaded, online_probe::classes);
        }

        let schedule = &self.context.plan.schedule;
        let stop_request = self.context.membership.stop_request_in(self.step().next());
        let Attempt {
            contributions,
            reduced,
        } = within_memory(self.context, &[], || self.attempt(&inputs, stop_request))?;

        let own = OwnStep {
            loaded,
            inputs: &inputs,
            contributions,
        };
        let check = self.verify(&own, &reduced)?;
        let Err(error @ StepError::NotFinite { .. }) = reduced else {
            self.n_skipped = 0;
            let committed = self.trainer.commit(reduced?, schedule);
            return Ok(Some(Committed { check, ..committed }));
        };

        // All devices have this error, and decide alike.
        self.n_skipped += 1;
        let skips = self.context.config.recipe.run.on_not_finite == OnNotFinite::Skip;
        let is_skipped = skips && self.n_skipped <= MAX_SKIPPED_STEPS;
        let largest = flat::largest(&self.trainer.state().student.flat)?.double_value(&[0]);
        let mut reason = describe(&error, batch, &self.context.index, largest);
        if let Some(reason) = &mut reason
            && largest < DIVERGED_WEIGHT
            && !skips
        {
            *reason += match self.context.config.recipe.training.loss_function.is_empty() {
                false => "; the weights look normal, so check your loss for a log, root or division at 0",
                true => {
                    "; the weights look normal, so check these images, or leave them out with --set run.on_not_finite=skip"
                }
            };
        }
        if let Some(reason) = &mut reason
            && self.context.config.recipe.training.dtype == Dtype::Float16
        {
            *reason += "; float16 ends at 65,504, so a run with --set dtype=float32 may not have this fault";
        }
        self.context.send(DeviceEvent::NotFinite {
            step: self.step().next(),
            reason,
            is_skipped,
        });
        if !is_skipped {
            return Ok(None);
        }

        self.context.membership.request_stop(stop_request);
        let stop_request = self.agree()?;
        let skipped = self.trainer.skip(stop_request);
        Ok(Some(Committed { check, ..skipped }))
    }

    /// Computes and reduces a step. A sum that fails is an error at once, because it too may have lacked memory.
    fn attempt(&mut self, inputs: &[Vec<Tensor>], stop_request: StopRequest) -> Result<Attempt, GroupExit> {
        let attempt = self
            .trainer
            .attempt(inputs, &self.context.plan.schedule, stop_request)?;
        match attempt.reduced {
            Err(StepError::Collective(error)) => Err(error.into()),
            _ => Ok(attempt),
        }
    }

    /// Sends the final event when the last checkpoint is on the disk.
    fn end(&mut self) -> Result<GenerationEnd, GroupExit> {
        let step = self.step();
        self.save()?;
        // All wait for the checkpoint. If the device that writes it is lost, the others still have the state.
        self.trainer.group().barrier()?.wait()?;

        let end = if self.is_last() {
            let snapshot = self
                .trainer
                .state()
                .snapshot(self.world(), self.trainer.group())?;
            let state_digest = snapshot.digest();
            DeviceEvent::Finished { step, state_digest }
        } else {
            DeviceEvent::Stopped { step }
        };
        self.context.send(end);
        Ok(GenerationEnd::Done)
    }

    /// Makes sure that the output folder has a checkpoint of this step.
    fn save(&mut self) -> Result<(), GroupExit> {
        let GenerationContext {
            config, membership, ..
        } = self.context;
        let step = self.step();
        let is_loaded = matches!(&config.start_from, StateSource::Checkpoint(name) if name.step() == step);
        let is_spooled = config.output_kind == OutputKind::Spool;
        if !is_loaded {
            self.checkpoint(WritePolicy::Required)?;
        }

        self.writer.flush(membership)?;
        let travels = is_spooled && !is_loaded && self.trainer.group().index() == 0;
        if travels && let Some(loss) = membership.delivery(step)? {
            // The state stays in memory, and the next generation writes it again.
            return Err(GroupExit::Broken(loss));
        }
        Ok(())
    }

    /// On the first device, passes a copy of the state to the writer. The others contribute their part.
    fn checkpoint(&mut self, policy: WritePolicy) -> Result<(), GroupExit> {
        let config = self.context.config;
        let group = self.trainer.group();
        let state = self.trainer.state();
        let world = self.world();
        self.past.clock.saved_at = Some(Instant::now());
        if group.index() > 0 {
            return Ok(state.statistics.gather(world, group).map(drop)?);
        }

        let began = Instant::now();
        let frozen = state.freeze(world, group, &self.writer.buffers)?;
        self.past.clock.stall = began.elapsed();
        let job = CheckpointJob {
            generation: config.generation,
            output: config.output.clone(),
            probe: config.probe.clone(),
            frozen,
            stall: self.past.clock.stall,
            metadata: CheckpointMetadata {
                recipe: config.recipe.clone(),
                n_samples: config.n_samples,
                origin: config.origin.clone(),
                measures: self.past.measures.clone(),
            },
            policy,
        };
        Ok(self.writer.write(job, self.context.membership)?)
    }

    /// Returns the strongest request of any device. All devices must call this.
    fn agree(&self) -> Result<StopRequest, TorchError> {
        let own = self.context.membership.stop_request() as i64;
        let strongest = self.trainer.group().combine(&[own], ReduceOp::Max)?;
        Ok(StopRequest::of_number(strongest[0]))
    }

    fn report(&self, committed: Committed, batch: &Batch, duration: Duration) -> StepReport {
        let replaced = batch.replaced.iter().map(|file| ReplacedFile {
            sample: file.sample,
            by: file.by,
            path: file.path.display().to_string(),
            reason: file.reason.clone(),
        });
        let consumed = batch.slices.iter().flat_map(|loaded| {
            loaded.slice.parts().map(|part| RankSamples {
                rank: part.rank,
                first: part.first,
                samples: loaded.samples[part.images].to_vec(),
            })
        });
        let is_full = self.context.config.recipe.run.ledger == LedgerDetail::Full;
        let samples = if is_full { consumed.collect() } else { Vec::new() };
        let is_worth_a_word = batch.waited.as_secs_f64() > DATA_WAIT_THRESHOLD * duration.as_secs_f64();

        StepReport {
            step: self.step(),
            loss: committed.loss,
            loss_by_rank: committed.loss_by_rank,
            gradient_norm: committed.gradient_norm,
            scaling: committed.scaling,
            duration,
            data_wait: batch.waited,
            peer_wait: committed.timing.peer_wait,
            gpu_wait: self
                .device
                .device
                .is_cuda()
                .then(|| committed.timing.device_wait()),
            exchange: committed.timing.exchange,
            bottleneck: is_worth_a_word.then(|| batch.times.bottleneck()),
            replaced: replaced.collect(),
            state_digest: None,
            check: committed.check,
            samples,
            measures: committed.loss_parts,
            initial_measures: Measures::new(),
        }
    }

    /// Returns what the objective reads of each slice's images. A teacher's targets come last.
    fn inputs(&self, batch: &Batch, uploaded: &[Vec<Tensor>]) -> Result<Vec<Vec<Tensor>>, GroupExit> {
        let load = |chunk: &Chunk| self.load_patiently(chunk);
        let inputs = self.of_each_slice(batch, uploaded, |images| {
            let mut inputs = self.trainer.objective.inputs(images);
            if let Some(teacher) = self.teacher {
                let centres = self
                    .trainer
                    .objective
                    .n_patches()
                    .map(|side| images.patch_centres(side));
                inputs.push(teacher.targets(&images.tiles(), centres.as_ref(), &load)?);
            }
            Ok(inputs)
        });

        let inputs: anyhow::Result<_> = inputs.into_iter().collect();
        inputs.map_err(|error| self.without_inputs(error))
    }

    fn of_each_slice<T>(
        &self,
        batch: &Batch,
        uploaded: &[Vec<Tensor>],
        read: impl Fn(&SliceImages<'_>) -> T,
    ) -> Vec<T> {
        let all = batch.slices.iter().enumerate().map(|(i, loaded)| {
            read(&SliceImages {
                recipe: &self.context.config.recipe,
                sampler: self.context.plan.sampler,
                index: &self.context.index,
                batch,
                loaded,
                uploaded: uploaded.get(i).map_or(&[], Vec::as_slice),
            })
        });
        all.collect()
    }

    /// Classifies an error as the feed does.
    fn without_inputs(&self, error: anyhow::Error) -> GroupExit {
        if let Err(quiesced) = self.context.membership.check() {
            return quiesced.into();
        }

        match error.downcast::<LoadError>() {
            Ok(away) if away.is_transient() => {
                GroupExit::Broken(format!("this device stops without its data: {away}"))
            }
            Ok(error) => error.into(),
            Err(error) => GroupExit::Failed(InputError::mark(error)),
        }
    }

    fn step(&self) -> Step {
        self.trainer.state().step
    }

    fn is_last(&self) -> bool {
        self.step().0 >= self.context.plan.schedule.total_steps
    }

    fn world(&self) -> u32 {
        self.context.config.recipe.training.world
    }
}

/// Describes what is not finite, with losses and images; `None` if other devices host the slices. If the `largest` weight shows
/// a divergence, the images are not to blame.
fn describe(error: &StepError, batch: &Batch, index: &Index, largest: f64) -> Option<String> {
    const N_NAMED: usize = 3;
    let StepError::NotFinite {
        what, own, losses, ..
    } = error
    else {
        return None;
    };

    if largest >= DIVERGED_WEIGHT || largest.is_nan() {
        return Some(format!(
            "{what} is not finite, because training has diverged: the weights have grown to {largest:.1e}, \
             so the learning rate is too high"
        ));
    }

    let mut described = Vec::new();
    for loaded in batch.slices.iter().filter(|loaded| own.contains(&loaded.slice)) {
        let slice = loaded.slice;
        let loss = losses.iter().find(|(other, _)| *other == slice);
        let loss = loss.map_or_else(String::new, |(_, loss)| format!(" (loss {loss})"));
        let name = |sample: &_| index.entry(*sample).path().display().to_string();
        let images = loaded.samples.iter().take(N_NAMED).map(name).join(", ");
        let others = match loaded.samples.len().saturating_sub(N_NAMED) {
            0 => String::new(),
            n => format!(" and {n} others"),
        };
        described.push(format!(
            "{what} of {slice}{loss} is not finite for {images}{others}"
        ));
    }
    Some(described.join("; ")).filter(|text| !text.is_empty())
}
