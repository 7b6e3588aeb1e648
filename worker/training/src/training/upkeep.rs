//! Takes checkpoints, and tells when they and measurements are due.
//!
//! Both follow each epoch. If epochs are short, that would take much of the run, so a long run *rations* them. What the user has
//! asked for is never left out, and neither changes the state.
//!
//! Checkpoints get 1 % of the time. Clocks differ, so the first device decides, and asks for one with the sums of a step.
//! Measurements are rationed by the number of images, because verdicts rest on them and must not depend on a clock or a restart.

use std::time::{Duration, Instant};

use m2t_common::Step;
use m2t_common::protocol::machine::StateSource;
use m2t_common::protocol::status::alone_interval;
use m2t_common::protocol::trainer::OutputKind;
use m2t_common::quality::MeasureLog;
use m2t_common::recipe::automatic;
use m2t_encoder::state::checkpoint::CheckpointMetadata;

use super::context::GenerationContext;
use super::group_exit::GroupExit;
use super::judging::Judge;
use super::member::GroupMember;
use super::writer::{CheckpointJob, CheckpointWriter, WritePolicy};

/// A run on GPUs with so many epochs at most rations nothing.
const FEW_EPOCHS: u64 = 20;
/// A run on CPUs repeats its metrics bit for bit. It keeps to that for so many epochs, of which few are short enough to matter.
const FULL_EPOCHS_OF_CPUS: u64 = 100;
/// Between rationed measurements, the group trains on so many images for each measured one. Decoding them holds a GPU up far more.
const IMAGES_PER_MEASURED_OF_GPUS: u64 = 256;
const IMAGES_PER_MEASURED_OF_CPUS: u64 = 10;
/// After a rationed checkpoint, the group trains so many times as long as that has held it up.
const WORK_PER_CHECKPOINT: u32 = 100;
/// Writing and verifying a checkpoint also take a core and the disk, while training continues.
const LEAST_CHECKPOINT_GAP: Duration = Duration::from_secs(10);

/// It outlives generations, so that frequent regroups cannot put a checkpoint off.
#[derive(Debug, Default)]
pub struct UpkeepClock {
    /// `None` if this device has received a state of unknown age.
    pub(super) saved_at: Option<Instant>,
    /// How long the last checkpoint held training up.
    stall: Duration,
    /// Whether no mismatch may undo the last step, and no checkpoint has that yet.
    pub(super) owes_fallback: bool,
}

pub struct Checkpoints<'a> {
    pub writer: &'a mut CheckpointWriter,
    pub clock: &'a mut UpkeepClock,
}

/// Tells what is due at a member's step.
pub(super) struct Calendar<'a> {
    pub(super) member: &'a GroupMember<'a>,
    pub(super) judge: &'a Judge<'a>,
}

impl UpkeepClock {
    fn checkpoint_age(&self, now: Instant) -> Duration {
        self.saved_at.map_or(Duration::MAX, |at| now - at)
    }

    fn affords_checkpoint(&self, now: Instant) -> bool {
        self.checkpoint_age(now) >= LEAST_CHECKPOINT_GAP.max(self.stall * WORK_PER_CHECKPOINT)
    }
}

impl Checkpoints<'_> {
    /// Makes sure that the output folder has a checkpoint of this step.
    pub(super) fn save(&mut self, member: &GroupMember<'_>, measures: &MeasureLog) -> Result<(), GroupExit> {
        let GenerationContext {
            config, membership, ..
        } = member.context;
        let step = member.step();
        let is_loaded = matches!(&config.start_from, StateSource::Checkpoint(name) if name.step() == step);
        let is_spooled = config.output_kind == OutputKind::Spool;
        if !is_loaded {
            self.checkpoint(member, measures, WritePolicy::Required)?;
        }

        self.writer.flush(membership)?;
        let travels = is_spooled && !is_loaded && member.group().index() == 0;
        if travels && let Some(loss) = membership.delivery(step)? {
            // The state stays in memory, and the next generation writes it again.
            return Err(GroupExit::Broken(loss));
        }
        Ok(())
    }

    /// On the first device, passes a copy of the state to the writer. The others contribute their part.
    pub(super) fn checkpoint(
        &mut self,
        member: &GroupMember<'_>,
        measures: &MeasureLog,
        policy: WritePolicy,
    ) -> Result<(), GroupExit> {
        let config = member.context.config;
        let group = member.group();
        let state = member.trainer.state();
        let world = member.world();
        self.clock.saved_at = Some(Instant::now());
        if group.index() > 0 {
            return Ok(state.statistics.gather(world, group).map(drop)?);
        }

        let began = Instant::now();
        let frozen = state.freeze(world, group, &self.writer.buffers)?;
        self.clock.stall = began.elapsed();
        let job = CheckpointJob {
            generation: config.generation,
            output: config.output.clone(),
            probe: config.probe.clone(),
            frozen,
            stall: self.clock.stall,
            metadata: CheckpointMetadata {
                recipe: config.recipe.clone(),
                n_samples: config.n_samples,
                origin: config.origin.clone(),
                measures: measures.clone(),
            },
            policy,
        };
        Ok(self.writer.write(job, member.context.membership)?)
    }
}

impl Calendar<'_> {
    /// Returns how to write a checkpoint after the next step, if this device's clock asks for one.
    pub(super) fn due_by_time(&self, clock: &UpkeepClock, step_time: Duration) -> Option<WritePolicy> {
        let config = self.member.context.config;
        let now = Instant::now();

        let next = self.member.step().next();
        let is_afforded = self.ends_epoch(next) && self.is_rationed(next) && clock.affords_checkpoint(now);
        // The step after the next must not end too late.
        let age = clock.checkpoint_age(now + 2 * step_time);
        let interval = config.recipe.run.checkpoint_interval;

        if is_afforded || (!interval.is_zero() && age >= interval) {
            Some(WritePolicy::BestEffort)
        } else if config.is_left_alone && age >= alone_interval(clock.stall) {
            Some(WritePolicy::Fallback)
        } else {
            None
        }
    }

    /// Checkpoints are due after an epoch and every `checkpoint_every` steps. No later one stands in for a kept epoch.
    pub(super) fn due_by_step(&self) -> Option<WritePolicy> {
        let step = self.member.step();
        if self.is_kept(step) {
            return Some(WritePolicy::Required);
        }

        let every = self.member.recipe().run.checkpoint_every;
        // A measurement brings a checkpoint, so that a healthy one remains after a collapse.
        let is_of_epoch = self.ends_epoch(step) && (!self.is_rationed(step) || self.is_measurement());
        let is_due = is_of_epoch || (every > 0 && step.0.is_multiple_of(every));
        is_due.then_some(WritePolicy::BestEffort)
    }

    /// Whether the state of this step is measured. All devices get the same answer.
    pub(super) fn is_measurement(&self) -> bool {
        let step = self.member.step();
        let recipe = self.member.recipe();
        let plan = &self.member.context.plan;
        if !recipe.is_measurement(step, plan) {
            return false;
        }

        // Only the user and the automatic recipe change this key.
        let is_asked_for = recipe.run.measure_every > 1 && recipe.name != automatic::NAME;
        let interval = recipe.run.measure_every * plan.sampler.steps_per_epoch();
        // Any others are the few of a run that a deadline has shortened.
        let is_regular = step.0 > interval && step.0.is_multiple_of(interval);
        if is_asked_for || !is_regular || !self.is_rationed(step) {
            return true;
        }

        let n_samples = plan.sampler.n_samples;
        let per_measured = if self.member.trainer.state().device().is_cuda() {
            IMAGES_PER_MEASURED_OF_GPUS
        } else {
            IMAGES_PER_MEASURED_OF_CPUS
        };
        let n_needed = per_measured * n_samples.min(recipe.run.measured_images.into());
        let n_intervals = n_needed.div_ceil(recipe.run.measure_every * n_samples);
        (step.0 / interval).is_multiple_of(n_intervals)
    }

    /// Does not depend on the clock, nor on the device of a group.
    fn is_rationed(&self, step: Step) -> bool {
        let plan = &self.member.context.plan;
        let per_epoch = plan.sampler.steps_per_epoch();
        let is_long = if self.member.trainer.state().device().is_cuda() {
            plan.schedule.total_steps > FEW_EPOCHS * per_epoch
        } else {
            step.0 > FULL_EPOCHS_OF_CPUS * per_epoch
        };

        let is_asked_for = step.0 >= plan.schedule.total_steps
            || self.is_kept(step)
            || self.judge.evaluates_at(self.member, step);
        is_long && !is_asked_for
    }

    fn ends_epoch(&self, step: Step) -> bool {
        self.member.context.plan.sampler.step_in_epoch(step) == 0
    }

    fn is_kept(&self, step: Step) -> bool {
        let per_epoch = self.member.context.plan.sampler.steps_per_epoch();
        self.member.recipe().run.keeps_epoch_at(step, per_epoch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes 1,000 epochs as the training loop does. Returns the share of the time that checkpoints took, and their number.
    fn simulate(epoch: Duration, stall: Duration) -> (f64, u32) {
        let began = Instant::now();
        let mut now = began;
        let mut clock = UpkeepClock {
            saved_at: Some(now),
            stall,
            owes_fallback: false,
        };

        let mut n_checkpoints = 0;
        for _ in 0..1000 {
            now += epoch;
            if clock.affords_checkpoint(now) {
                clock.saved_at = Some(now);
                now += stall;
                n_checkpoints += 1;
            }
        }
        (1.0 - (1000 * epoch).div_duration_f64(now - began), n_checkpoints)
    }

    #[test]
    fn checkpoints_take_at_most_one_percent_of_short_epochs() {
        let ms = Duration::from_millis;
        for (epoch, stall) in [(500, 30), (500, 300), (50, 1)] {
            let (share, n_checkpoints) = simulate(ms(epoch), ms(stall));
            assert!(
                share <= 0.01 && n_checkpoints >= 4,
                "{epoch} {stall}: {share}, {n_checkpoints}"
            );
        }
    }

    #[test]
    fn long_epochs_lose_no_checkpoint() {
        assert_eq!(simulate(Duration::from_secs(600), Duration::from_secs(1)).1, 1000);
    }
}
