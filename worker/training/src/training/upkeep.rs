//! Takes checkpoints.
//!
//! The recipe's calendar says which steps get one. Any other epoch gets one if that takes at most 1 % of the time. Clocks differ, so the
//! first device decides that, and asks for the checkpoint with the sums of a step.

use std::time::{Duration, Instant};

use m2t_common::protocol::machine::StateSource;
use m2t_common::protocol::status::alone_interval;
use m2t_common::protocol::trainer::OutputKind;
use m2t_common::quality::MeasureLog;
use m2t_common::recipe::calendar::Saving;
use m2t_encoder::state::checkpoint::CheckpointMetadata;

use super::context::GenerationContext;
use super::group_exit::GroupExit;
use super::member::{GroupMember, StateHolder};
use super::writer::{CheckpointJob, CheckpointWriter, WritePolicy};

/// Before the clock asks for the checkpoint of an epoch, the group trains so many times as long as the last one held it up.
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

impl UpkeepClock {
    /// Returns how to write a checkpoint after the member's next step, if this clock asks for one.
    pub(super) fn due(&self, member: &GroupMember<'_>, step_time: Duration) -> Option<WritePolicy> {
        let config = member.context.config;
        let now = Instant::now();

        let is_afforded = member.calendar().ends_epoch(member.step().next()) && self.affords_checkpoint(now);
        // The step after the next must not end too late.
        let age = self.checkpoint_age(now + 2 * step_time);
        let interval = config.recipe.run.checkpoint_interval;

        if is_afforded || (!interval.is_zero() && age >= interval) {
            Some(WritePolicy::BestEffort)
        } else if config.is_left_alone && age >= alone_interval(self.stall) {
            Some(WritePolicy::Fallback)
        } else {
            None
        }
    }

    fn checkpoint_age(&self, now: Instant) -> Duration {
        self.saved_at.map_or(Duration::MAX, |at| now - at)
    }

    fn affords_checkpoint(&self, now: Instant) -> bool {
        self.checkpoint_age(now) >= LEAST_CHECKPOINT_GAP.max(self.stall * WORK_PER_CHECKPOINT)
    }
}

impl Checkpoints<'_> {
    /// Makes sure that the output folder has a checkpoint of this step. All devices must call this.
    pub fn save(&mut self, holder: StateHolder<'_>, measures: &MeasureLog) -> Result<(), GroupExit> {
        let GenerationContext {
            config, membership, ..
        } = holder.context;
        let step = holder.state.step;
        let is_loaded = matches!(&config.start_from, StateSource::Checkpoint(name) if name.step() == step);
        let is_spooled = config.output_kind == OutputKind::Spool;
        if !is_loaded {
            self.checkpoint(holder, measures, WritePolicy::Required)?;
        }

        self.writer.flush(membership)?;
        let travels = is_spooled && !is_loaded && holder.group.index() == 0;
        if travels && let Some(loss) = membership.delivery(step)? {
            // The state stays in memory, and the next generation writes it again.
            return Err(GroupExit::Broken(loss));
        }

        // All wait for the checkpoint. If the device that writes it is lost, the others still have the state.
        Ok(holder.group.barrier()?.wait()?)
    }

    /// On the first device, passes a copy of the state to the writer. The others contribute their part.
    pub(super) fn checkpoint(
        &mut self,
        holder: StateHolder<'_>,
        measures: &MeasureLog,
        policy: WritePolicy,
    ) -> Result<(), GroupExit> {
        let StateHolder {
            context,
            state,
            group,
        } = holder;
        let config = context.config;
        let world = config.recipe.training.world;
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
        Ok(self.writer.write(job, context.membership)?)
    }
}

/// Returns how to write the checkpoint of the member's step, if the calendar has one.
pub(super) fn due_by_step(member: &GroupMember<'_>) -> Option<WritePolicy> {
    member.calendar().saves(member.step()).map(|saving| match saving {
        Saving::Kept => WritePolicy::Required,
        Saving::Regular => WritePolicy::BestEffort,
    })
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
