//! When checkpoints and measurements are due.
//!
//! Both follow each epoch. If epochs are short, that would take much of the run, so a long run *rations* them: measurements
//! with their checkpoints get 2 % of its time, and other checkpoints 1 %. What the user has asked for is never left out.
//! Neither changes the state, so the weights do not depend on the clock.
//!
//! Clocks differ, so the first device decides. It asks for a checkpoint with the sums of a step, and for a rationed
//! measurement with a sum of its own.

use std::time::{Duration, Instant};

use m2t_common::Step;
use m2t_common::protocol::status::alone_interval;
use m2t_common::recipe::automatic;
use m2t_torch::TorchError;
use m2t_torch::collective::ReduceOp;

use super::TrainingLoop;
use super::writer::WritePolicy;

/// A run on GPUs with so many epochs at most rations nothing.
const FEW_EPOCHS: u64 = 20;
/// A run on CPUs repeats its metrics bit for bit. It keeps to that for so many epochs, of which few are short enough to matter.
const FULL_EPOCHS_OF_CPUS: u64 = 100;
/// After a rationed measurement or checkpoint, the group trains so many times as long as that has held it up.
const WORK_PER_MEASUREMENT: u32 = 50;
const WORK_PER_CHECKPOINT: u32 = 100;
/// Writing and verifying a checkpoint also take a core and the disk, while training continues.
const LEAST_CHECKPOINT_GAP: Duration = Duration::from_secs(10);

/// What becomes of the measurement and the epoch's checkpoint that the recipe has after a step, if it has any.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Upkeep {
    Done,
    LeftOut,
}

/// It outlives generations, so that frequent regroups cannot put a checkpoint off.
#[derive(Debug, Default)]
pub(super) struct UpkeepClock {
    /// `None` if this device has received a state of unknown age.
    pub(super) saved_at: Option<Instant>,
    /// How long the last checkpoint held training up.
    pub(super) stall: Duration,
    /// The end of the last measurement. That of step 0 does not count, because it calibrates, and warms the device up.
    measured_at: Option<Instant>,
    measuring: Duration,
}

impl UpkeepClock {
    pub(super) fn note_measurement(&mut self, began: Instant, ended: Instant) {
        self.measured_at = Some(ended);
        self.measuring = ended - began;
    }

    fn checkpoint_age(&self, now: Instant) -> Duration {
        self.saved_at.map_or(Duration::MAX, |at| now - at)
    }

    fn affords_checkpoint(&self, now: Instant) -> bool {
        self.checkpoint_age(now) >= LEAST_CHECKPOINT_GAP.max(self.stall * WORK_PER_CHECKPOINT)
    }

    /// A measurement brings a checkpoint, so that a healthy one remains after a collapse.
    fn affords_measurement(&self, now: Instant) -> bool {
        let gap = (self.measuring + self.stall) * WORK_PER_MEASUREMENT;
        self.measured_at.is_none_or(|at| now - at >= gap)
    }
}

impl TrainingLoop<'_> {
    /// Returns how to write a checkpoint after the next step, if this device's clock asks for one.
    pub(super) fn due_by_time(&self, step_time: Duration) -> Option<WritePolicy> {
        let config = self.context.config;
        let clock = &self.past.clock;
        let now = Instant::now();

        let next = self.step().next();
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
    pub(super) fn due_by_step(&self, upkeep: Upkeep) -> Option<WritePolicy> {
        let step = self.step();
        if self.is_kept(step) {
            return Some(WritePolicy::Required);
        }

        let every = self.context.config.recipe.run.checkpoint_every;
        let is_of_epoch = self.ends_epoch(step) && upkeep == Upkeep::Done;
        let is_due = is_of_epoch || (every > 0 && step.0.is_multiple_of(every));
        is_due.then_some(WritePolicy::BestEffort)
    }

    /// Decides on the step that was just committed. All devices must call this, and get the same answer.
    pub(super) fn agree_on_upkeep(&self) -> Result<Upkeep, TorchError> {
        let step = self.step();
        let recipe = &self.context.config.recipe;
        if !self.is_rationed(step) {
            return Ok(Upkeep::Done);
        }
        if !self.is_measurement() {
            return Ok(Upkeep::LeftOut);
        }
        // Only the user and the automatic recipe change this key.
        if recipe.run.measure_every > 1 && recipe.name != automatic::NAME {
            return Ok(Upkeep::Done);
        }

        let group = self.trainer.group();
        let is_afforded = group.index() == 0 && self.past.clock.affords_measurement(Instant::now());
        Ok(
            match group.combine(&[i64::from(is_afforded)], ReduceOp::Max)?[0] {
                0 => Upkeep::LeftOut,
                _ => Upkeep::Done,
            },
        )
    }

    /// Does not depend on the clock, nor on the device of a group.
    fn is_rationed(&self, step: Step) -> bool {
        let plan = &self.context.plan;
        let per_epoch = plan.sampler.steps_per_epoch();
        let is_long = if self.trainer.state().device().is_cuda() {
            plan.schedule.total_steps > FEW_EPOCHS * per_epoch
        } else {
            step.0 > FULL_EPOCHS_OF_CPUS * per_epoch
        };

        let is_asked_for =
            step.0 >= plan.schedule.total_steps || self.is_kept(step) || self.evaluates_at(step);
        is_long && !is_asked_for
    }

    fn ends_epoch(&self, step: Step) -> bool {
        self.context.plan.sampler.step_in_epoch(step) == 0
    }

    fn is_kept(&self, step: Step) -> bool {
        let per_epoch = self.context.plan.sampler.steps_per_epoch();
        self.context.config.recipe.run.keeps_epoch_at(step, per_epoch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes 1,000 epochs as the training loop does. Returns the share of the time that upkeep took, and the numbers of
    /// measurements and checkpoints.
    fn simulate(epoch: Duration, measuring: Duration, stall: Duration) -> (f64, [u32; 2]) {
        let began = Instant::now();
        let mut now = began;
        let mut clock = UpkeepClock {
            saved_at: Some(now),
            ..UpkeepClock::default()
        };

        let mut counts = [0, 0];
        for _ in 0..1000 {
            now += epoch;
            let is_wanted = clock.affords_checkpoint(now);
            let is_measured = clock.affords_measurement(now);
            if is_measured {
                clock.note_measurement(now, now + measuring);
                now += measuring;
                counts[0] += 1;
            }
            if is_measured || is_wanted {
                clock.saved_at = Some(now);
                clock.stall = stall;
                now += stall;
                counts[1] += 1;
            }
        }
        (1.0 - (1000 * epoch).div_duration_f64(now - began), counts)
    }

    #[test]
    fn upkeep_takes_at_most_three_percent_of_short_epochs() {
        let ms = Duration::from_millis;
        for (epoch, measuring, stall) in [(500, 200, 30), (500, 20, 300), (500, 2000, 100), (50, 100, 1)] {
            let (share, [n_measurements, _]) = simulate(ms(epoch), ms(measuring), ms(stall));
            assert!(
                (0.015..=0.031).contains(&share) && n_measurements >= 5,
                "{epoch} {measuring} {stall}: {share}, {n_measurements}"
            );
        }
    }

    #[test]
    fn long_epochs_lose_nothing_and_slow_measurements_cost_no_checkpoints() {
        let seconds = Duration::from_secs;
        assert_eq!(simulate(seconds(600), seconds(2), seconds(1)).1, [1000, 1000]);
        assert_eq!(simulate(seconds(10), seconds(20), Duration::ZERO).1, [10, 1000]);
    }
}
