//! Counts the images that the full cluster would have trained on, and why the run did not.
//!
//! The losses follow from the devices' relative speeds and shares, so they need no assumption about the absolute speed.

use m2t_common::protocol::pace::Goodput;
use m2t_common::protocol::status::PhaseName;
use m2t_common::{DeviceId, DeviceIndex, Generation, Step, Timestamp};

use crate::Core;

#[derive(Debug, Default)]
pub(crate) struct GoodputCounter {
    /// Without the trained images, which follow from the step.
    lost: Goodput,
    counted: Step,
    /// `None` at the start and after a pause.
    last: Option<CountedStep>,
}

#[derive(Clone, Copy, Debug)]
struct CountedStep {
    generation: Generation,
    at: Timestamp,
    /// Images per second of the full cluster.
    full_rate: f64,
}

impl GoodputCounter {
    /// Continues the count of an earlier coordinator at the step `counted`.
    pub(crate) fn resume(lost: Goodput, counted: Step) -> Self {
        Self {
            lost,
            counted,
            last: None,
        }
    }
}

impl Core {
    pub(crate) fn goodput(&self) -> Option<Goodput> {
        let n_steps = self
            .progress
            .committed
            .0
            .saturating_sub(self.journal.ledger.imported().0);
        let goodput = Goodput {
            trained: self.images_of(n_steps),
            ..self.goodput.lost
        };
        (goodput != Goodput::default()).then_some(goodput)
    }

    pub(crate) fn settle_goodput(&mut self) {
        if self.phase.name() == PhaseName::Paused {
            self.goodput.last = None;
        }

        let committed = self.progress.committed;
        let before = std::mem::replace(&mut self.goodput.counted, committed);
        let n_steps = committed.0.abs_diff(before.0);
        let n_images = self.images_of(n_steps);
        let repeated = &mut self.goodput.lost.repeated;
        if committed <= before {
            *repeated = repeated.saturating_add(n_images);
        } else if self.journal.is_ended() {
            // Undone steps were restored.
            *repeated = repeated.saturating_sub(n_images);
        } else {
            self.count_losses(n_steps as f64);
        }
    }

    fn count_losses(&mut self, n_steps: f64) {
        let slowdowns = &self.balance.measured;
        let placement = &self.journal.placement;
        let step_time = slowdowns.step_time(placement, self.settings.recipe.training.batch_per_rank);
        let of_group = step_time * slowdowns.speed(placement.devices.iter().map(|placed| &placed.device));
        let of_all = of_group.max(step_time * slowdowns.speed(&self.all_devices()));
        let batch = self.images_of(1) as f64;
        let seconds = self.progress.speed.seconds_per_step().unwrap_or_default();

        let counter = &mut self.goodput;
        add(&mut counter.lost.imbalance, n_steps * (of_group - batch));
        add(&mut counter.lost.missing, n_steps * (of_all - of_group));
        if seconds <= 0.0 {
            return;
        }

        let step = CountedStep {
            generation: self.journal.generation,
            at: self.out.now,
            full_rate: of_all / seconds,
        };
        if let Some(last) = counter.last.replace(step)
            && last.generation != step.generation
        {
            let possible = step.at.since(last.at).as_secs_f64() * last.full_rate;
            add(&mut counter.lost.recovery, possible - n_steps * of_all);
        }
    }

    /// Estimates the group's speed against that of all attached and lost devices.
    pub(crate) fn speed_share(&self) -> Option<f64> {
        let n_training = self.phase.group()?.members.len();
        let all = self.all_devices();
        if all.len() <= n_training {
            return Some(1.0);
        }

        let best = self.planner().plan(&all)?;
        Some(self.gain(&best, &self.journal.slowdowns).recip().min(1.0))
    }

    /// Returns the devices of all attached and lost machines.
    fn all_devices(&self) -> Vec<DeviceId> {
        let mut all = Vec::new();
        for machine in self.members.machines() {
            all.extend(
                machine
                    .hello
                    .devices
                    .iter()
                    .map(|device| machine.device(device.index)),
            );
        }
        for lost in self.journal.roster.lost.values() {
            all.extend((0..lost.n_devices).map(|index| DeviceId {
                machine: lost.name.clone(),
                index: DeviceIndex(index),
            }));
        }
        all
    }

    fn images_of(&self, n_steps: u64) -> u64 {
        let batch = self
            .progress
            .plan
            .as_ref()
            .map_or(0, |plan| plan.sampler.global_batch());
        n_steps.saturating_mul(batch)
    }
}

/// A negative number adds nothing.
fn add(count: &mut u64, n_images: f64) {
    *count = count.saturating_add(n_images.round() as u64);
}
