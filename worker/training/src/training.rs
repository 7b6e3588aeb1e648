//! The training loop of a device in its group. It ends after the last step, by a stop request or a failure.

pub mod agreement;
pub mod arithmetic;
pub mod context;
pub mod evaluating;
pub mod feed;
pub mod fingerprint;
pub mod group_exit;
pub mod judging;
pub mod loss_start;
mod matching;
pub mod member;
mod memory;
pub mod objective;
pub mod online_probe;
pub mod optimizer;
pub mod reduction;
pub mod resident;
pub mod slice_images;
pub mod step;
mod teacher_pass;
pub mod upkeep;
mod verification;
pub mod writer;

use std::time::{Duration, Instant};

use itertools::Itertools;
use m2t_common::Step;
use m2t_common::protocol::machine::{StateSource, StopRequest};
use m2t_common::protocol::report::{DATA_WAIT_THRESHOLD, DeviceEvent, RankSamples, ReplacedFile, StepReport};
use m2t_common::quality::{MeasureLog, Measures};
use m2t_common::recipe::{Dtype, LedgerDetail, MAX_SKIPPED_STEPS, OnNotFinite};
use m2t_data::{Batch, Index};
use m2t_torch::collective::ReduceOp;
use m2t_torch::flat;
use tch::Tensor;

use crate::training::feed::{DeviceBatch, Feed};
use crate::training::group_exit::GroupExit;
use crate::training::reduction::StepError;
use crate::training::step::{Attempt, Committed};
use agreement::Agreement;
use arithmetic::Arithmetic;
use judging::Judge;
use member::GroupMember;
use memory::within_memory;
use upkeep::{Checkpoints, UpkeepClock};
use verification::{OwnStep, Verifier};
use writer::WritePolicy;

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
    pub has_trained: bool,
    pub clock: UpkeepClock,
    pub measures: MeasureLog,
}

pub struct TrainingLoop<'a> {
    pub member: GroupMember<'a>,
    pub agreement: Agreement<'a>,
    pub judge: Judge<'a>,
    pub checkpoints: Checkpoints<'a>,
    /// Number of steps in a row that were not finite.
    pub n_skipped: u32,
}

impl TrainingLoop<'_> {
    /// Trains to the end of the generation. If it fails, only committed steps have been reported.
    pub fn run(&mut self, feed: &mut Feed) -> Result<GenerationEnd, GroupExit> {
        if self.member.group().index() == 0 {
            let n_bytes = self.member.trainer.state().n_frozen_bytes(self.member.world());
            self.checkpoints.writer.preallocate(n_bytes);
        }

        self.judge.recall_measures(&self.member)?;

        // A group that only saves its state must not need data for another step.
        let mut stop_request = self.member.agree()?;
        if stop_request == StopRequest::Continue && !self.member.is_last() && self.member.verifies() {
            self.agreement.compare_arithmetic(&self.member)?;
            self.save_accepted_steps()?;
        }

        if stop_request == StopRequest::Continue || self.member.is_last() {
            stop_request = stop_request.max(self.judge.look_for_copies(&self.member)?);
        }
        let evaluates_first = self.judge.is_evaluation_the_shorter_pass(&self.member);
        if stop_request == StopRequest::Continue && evaluates_first {
            stop_request = self.judge.evaluate(&self.member)?;
        }
        if stop_request == StopRequest::Continue {
            stop_request = teacher_pass::fill_teachers_cache(&self.member)?;
        }
        if !evaluates_first && (stop_request == StopRequest::Continue || self.member.is_last()) {
            // The evaluation of this step may have been interrupted in an earlier generation.
            stop_request = stop_request.max(self.judge.evaluate(&self.member)?);
        }
        if stop_request == StopRequest::Continue && !self.member.is_last() {
            teacher_pass::agree_on_mean(&self.member)?;
        }

        if stop_request == StopRequest::Continue || self.member.is_last() {
            self.make_up_for_measurement()?;
        }

        let is_beginning = self.member.step() == Step(0) && stop_request == StopRequest::Continue;
        let initial_measures = if is_beginning && self.is_measurement() {
            self.judge.measure(&self.member)?
        } else {
            Measures::new()
        };
        if is_beginning {
            self.prepare_first_step()?;
        }

        if !matches!(self.member.context.config.start_from, StateSource::Peer { .. }) {
            self.checkpoints.clock.saved_at = Some(Instant::now());
        }
        self.take_steps(feed, stop_request, initial_measures)
    }

    /// Sets up the state that the first step begins from, if that differs from the state of step 0.
    fn prepare_first_step(&mut self) -> Result<(), GroupExit> {
        if let Some(matched) = matching::matched(&self.member)? {
            self.member.trainer.begin_from(matched);
        }

        let GroupMember { context, trainer, .. } = &mut self.member;
        let config = context.config;
        if let Some(state) =
            loss_start::prepared(&config.recipe, trainer.start(), &config.output, trainer.group())?
        {
            trainer.begin_from(state);
        }
        Ok(())
    }

    /// Saves the state that the group begins with, if it has steps that no mismatch may undo and that no checkpoint has.
    fn save_accepted_steps(&mut self) -> Result<(), GroupExit> {
        let is_from_memory = matches!(self.member.context.config.start_from, StateSource::Peer { .. });
        let own = is_from_memory && self.checkpoints.clock.owes_fallback;

        if self.member.group().combine(&[i64::from(own)], ReduceOp::Max)?[0] > 0
            && self.agreement.is_writer_confirmed(&self.member)?
        {
            self.checkpoints
                .checkpoint(self.member.holder(), self.judge.measures, WritePolicy::Fallback)?;
        }
        self.checkpoints.clock.owes_fallback = false;
        Ok(())
    }

    /// Repeats a measurement that a failure may have interrupted. Its step has been reported, so the coordinator gets the
    /// result with the next checkpoint. All devices must call this.
    fn make_up_for_measurement(&mut self) -> Result<(), GroupExit> {
        if self.member.step() == Step(0) || !self.is_measurement() {
            return Ok(());
        }

        let group = self.member.group();
        let is_missing = group.index() == 0 && !self.judge.measures.contains_key(&self.member.step());
        if group.combine(&[i64::from(is_missing)], ReduceOp::Max)? != [0] {
            self.judge.measure(&self.member)?;
        }
        Ok(())
    }

    fn take_steps(
        &mut self,
        feed: &mut Feed,
        mut stop_request: StopRequest,
        mut initial_measures: Measures,
    ) -> Result<GenerationEnd, GroupExit> {
        let mut began = Instant::now();
        let mut step_time = Duration::ZERO;
        while !self.member.is_last() && stop_request == StopRequest::Continue {
            let loaded = within_memory(self.member.context, &[], || {
                feed.batch(|event| self.member.context.send(event))
            })?;
            let by_time = self.checkpoints.clock.due(&self.member, step_time);
            self.member.trainer.wants_checkpoint = by_time.is_some() && self.member.group().index() == 0;
            let Some(committed) = self
                .agreement
                .trial(&self.member)
                .watching_plans(&self.member.context.own_slices, || self.train_on(&loaded))??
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
            self.member.context.send(DeviceEvent::Stepped(report));
            began = Instant::now();

            // `end` writes the last checkpoint. After a regroup, the next generation writes a fallback that is owed.
            let goes_on = !self.member.is_last() && stop_request == StopRequest::Continue;
            let ends = self.member.is_last() || stop_request == StopRequest::Stop;
            let owed = (goes_on && self.member.verifies() && self.checkpoints.clock.owes_fallback)
                .then_some(WritePolicy::Fallback);
            if !ends && let Some(policy) = upkeep::due_by_step(&self.member).or(by_time).or(owed) {
                // The run may go back to it, and the check has not covered the commit.
                if !is_verified || self.agreement.is_writer_confirmed(&self.member)? {
                    self.checkpoints
                        .checkpoint(self.member.holder(), self.judge.measures, policy)?;
                } else {
                    tracing::warn!(
                        "step {} gets no checkpoint: the devices' states differ, and the next check rules on them",
                        self.member.step()
                    );
                }
                self.checkpoints.clock.owes_fallback = false;
            }

            completed?;
            if goes_on || self.member.is_last() {
                stop_request = stop_request.max(self.judge.evaluate(&self.member)?);
            }
        }

        if stop_request == StopRequest::Quiesce && !self.member.is_last() {
            return Ok(GenerationEnd::LeftGroup { broken: None });
        }
        self.end()
    }

    fn note_commit(&mut self) {
        let every = self.member.recipe().run.verify_every;
        let is_final = !self.member.verifies() || self.member.step().0.is_multiple_of(every);

        *self.agreement.has_trained = true;
        // If every step is verified, none is ever in doubt.
        self.checkpoints.clock.owes_fallback = is_final && every > 1;
    }

    /// Adds to a report what needs the group.
    fn complete(&mut self, report: &mut StepReport) -> Result<(), GroupExit> {
        if self.member.recipe().is_desync_check(self.member.step()) {
            // The states of sound devices drift apart if their optimizers round differently.
            let is_comparable = !self.agreement.is_mixed()
                || self.agreement.hashes_of_states(&self.member)?.iter().all_equal();
            if is_comparable {
                report.state_digest = Some(format!("{:016x}", self.agreement.state_hash(&self.member)));
            }
        }

        if self.is_measurement() {
            report.measures.extend(self.judge.measure(&self.member)?);
        }
        Ok(())
    }

    /// Runs a step. Returns `None` if it was dropped, and the run must not go on.
    fn train_on(&mut self, loaded: &DeviceBatch) -> Result<Option<Committed>, GroupExit> {
        let DeviceBatch { batch, uploaded } = loaded;
        let inputs = within_memory(self.member.context, &[], || self.member.inputs(batch, uploaded))?;
        if self.member.trainer.state().online_probe.is_some() {
            self.member.trainer.classes = self.member.of_each_slice(batch, uploaded, online_probe::classes);
        }

        let schedule = &self.member.context.plan.schedule;
        let stop_request = self
            .member
            .context
            .membership
            .stop_request_in(self.member.step().next());
        let Attempt {
            contributions,
            reduced,
        } = within_memory(self.member.context, &[], || self.attempt(&inputs, stop_request))?;

        let own = OwnStep {
            loaded,
            inputs: &inputs,
            contributions,
        };
        let mut verifier = Verifier {
            member: &mut self.member,
            agreement: &mut self.agreement,
        };
        let check = verifier.verify(&own, &reduced)?;
        let Err(error @ StepError::NotFinite { .. }) = reduced else {
            self.n_skipped = 0;
            let committed = self.member.trainer.commit(reduced?, schedule);
            return Ok(Some(Committed { check, ..committed }));
        };

        // All devices have this error, and decide alike.
        self.n_skipped += 1;
        let skips = self.member.recipe().run.on_not_finite == OnNotFinite::Skip;
        let is_skipped = skips && self.n_skipped <= MAX_SKIPPED_STEPS;
        let largest = flat::largest(&self.member.trainer.state().student.flat)?.double_value(&[0]);
        let mut reason = describe(&error, batch, &self.member.context.index, largest);
        if let Some(reason) = &mut reason
            && largest < DIVERGED_WEIGHT
            && !skips
        {
            *reason += match self.member.recipe().training.loss_function.is_empty() {
                false => "; the weights look normal, so check your loss for a log, root or division at 0",
                true => {
                    "; the weights look normal, so check these images, or leave them out with --set run.on_not_finite=skip"
                }
            };
        }
        if let Some(reason) = &mut reason
            && self.member.recipe().training.dtype == Dtype::Float16
        {
            *reason += "; float16 ends at 65,504, so a run with --set dtype=float32 may not have this fault";
        }
        self.member.context.send(DeviceEvent::NotFinite {
            step: self.member.step().next(),
            reason,
            is_skipped,
        });
        if !is_skipped {
            return Ok(None);
        }

        self.member.context.membership.request_stop(stop_request);
        let stop_request = self.member.agree()?;
        let skipped = self.member.trainer.skip(stop_request);
        Ok(Some(Committed { check, ..skipped }))
    }

    /// Computes and reduces a step. A sum that fails is an error at once, because it too may have lacked memory.
    fn attempt(&mut self, inputs: &[Vec<Tensor>], stop_request: StopRequest) -> Result<Attempt, GroupExit> {
        let attempt =
            self.member
                .trainer
                .attempt(inputs, &self.member.context.plan.schedule, stop_request)?;
        match attempt.reduced {
            Err(StepError::Collective(error)) => Err(error.into()),
            _ => Ok(attempt),
        }
    }

    /// Sends the final event when the last checkpoint is on the disk.
    fn end(&mut self) -> Result<GenerationEnd, GroupExit> {
        let step = self.member.step();
        self.checkpoints.save(self.member.holder(), self.judge.measures)?;

        let end = if self.member.is_last() {
            let snapshot = self
                .member
                .trainer
                .state()
                .snapshot(self.member.world(), self.member.group())?;
            let state_digest = snapshot.digest();
            DeviceEvent::Finished { step, state_digest }
        } else {
            DeviceEvent::Stopped { step }
        };
        self.member.context.send(end);
        Ok(GenerationEnd::Done)
    }

    fn is_measurement(&self) -> bool {
        self.member.calendar().measures(self.member.step())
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
        let is_full = self.member.recipe().run.ledger == LedgerDetail::Full;
        let samples = if is_full { consumed.collect() } else { Vec::new() };
        let is_worth_a_word = batch.waited.as_secs_f64() > DATA_WAIT_THRESHOLD * duration.as_secs_f64();

        StepReport {
            step: self.member.step(),
            loss: committed.loss,
            loss_by_rank: committed.loss_by_rank,
            gradient_norm: committed.gradient_norm,
            scaling: committed.scaling,
            duration,
            data_wait: batch.waited,
            peer_wait: committed.timing.peer_wait,
            gpu_wait: self
                .agreement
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
