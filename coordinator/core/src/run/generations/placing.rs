//! Places the ranks on devices by their journalled speeds, and finds out when a regroup would do that better.

use m2t_common::protocol::placement::{CLEAR_GAIN, Planner, Slowdowns};
use m2t_common::recipe::gpu_memory::GpuStep;
use m2t_common::{DeviceId, Generation, MachineName, Placement};

use crate::pacing::{Change, Cluster};
use crate::{Core, DrainReason, EndCause, JournalRecord};

#[derive(Debug, Default)]
pub(crate) struct Placing {
    /// Whether a slice that is larger than a rank did not fit, contrary to the estimate.
    lacks_memory: bool,
    /// The last result of [`Core::better_placement`], which is too dear for every message.
    known: Option<(Situation, Option<DrainReason>)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Situation {
    generation: Generation,
    n_changes: u64,
    n_available: usize,
    is_elastic: bool,
    needs_second_machine: bool,
}

impl Core {
    /// Returns a planner with the run's settings and its journalled speeds.
    pub(crate) fn planner(&self) -> Planner<'_> {
        let training = &self.settings.recipe.training;
        // A device that cannot write needs another one, however slow that is.
        let n_to_write = 1 + usize::from(self.journal.writers.is_to_be_replaced);
        Planner {
            world: training.world,
            batch_per_rank: training.batch_per_rank(),
            largest_slice: (self.journal.is_elastic && self.may_cut_ranks()).then(|| self.largest_slice()),
            min_devices: n_to_write
                .max(self.settings.min_devices as usize)
                .max(self.regroup.unequal_gpus.n_chosen),
            needs_second_machine: self.keeps_state_in_memory()
                && self.risk.needs_second_machine(self.out.now),
            source: None,
            slowdowns: &self.journal.slowdowns,
            homes: &self.journal.preferred_ranks,
        }
    }

    pub(crate) fn may_cut_ranks(&self) -> bool {
        self.settings.recipe.needs_whole_ranks().is_none()
    }

    fn largest_slice(&self) -> u32 {
        let rank = self.settings.recipe.training.batch_per_rank();
        if self.placing.lacks_memory {
            rank
        } else {
            Planner::largest_slice_for(rank)
        }
    }

    /// Lowers the `largest` slice to what `devices` have the memory for, but not below a rank. The smallest GPU limits all,
    /// because they check each other's slices.
    fn fitting_slice(&self, largest: u32, devices: &[DeviceId]) -> u32 {
        let recipe = &self.settings.recipe;
        let least = devices.iter().filter_map(|device| self.memory_of(device)).min();
        // The estimate is for pretraining, and a linear evaluation needs far less.
        let Some(memory) = least.filter(|_| recipe.training.linear.is_none()) else {
            return largest;
        };

        let rank = recipe.training.batch_per_rank();
        let n_hosted = recipe.global_batch().div_ceil(devices.len() as u64);
        let fitting = GpuStep::of(recipe).largest_slice(rank..=largest, n_hosted, memory);
        fitting.unwrap_or(rank)
    }

    fn memory_of(&self, device: &DeviceId) -> Option<u64> {
        let all = &self.members.get(&device.machine)?.hello.devices;
        all.iter().find(|facts| facts.index == device.index)?.memory
    }

    /// Plans a generation on `devices`, with a first device that can write checkpoints.
    pub(crate) fn place(&self, planner: &Planner<'_>, devices: &[DeviceId]) -> Option<Placement> {
        let planner = Planner {
            largest_slice: planner
                .largest_slice
                .map(|largest| self.fitting_slice(largest, devices)),
            ..*planner
        };

        let mut placement = planner.plan(devices)?;
        self.choose_writer(&mut placement, devices, planner.source);
        Some(placement)
    }

    /// Returns the placement that a regroup would lead to now.
    pub(crate) fn replan(&self, planner: Planner<'_>) -> Option<Placement> {
        let members = self.phase.members();
        let source = members.min_by_key(|device| self.order_as_source(device, planner.slowdowns))?;
        let is_usable = |device: &DeviceId| {
            !self.phase.has_member(device) && !self.regroup.unequal_gpus.has_left_out(device)
        };

        let mut devices = Vec::from_iter(self.phase.members().cloned());
        devices.extend(self.available_devices().filter(is_usable));
        self.place(
            &Planner {
                source: self.keeps_state_in_memory().then_some(source),
                ..planner
            },
            &devices,
        )
    }

    /// Orders devices with equal states, best source first. The source takes part, so it should be fast.
    pub(crate) fn order_as_source(&self, device: &DeviceId, slowdowns: &Slowdowns) -> (Option<usize>, u64) {
        (
            self.journal.writers.order(&device.machine),
            slowdowns.of(device).to_bits(),
        )
    }

    /// Returns why the group should be placed again, if it should. That needs a committed step: a group that cannot complete
    /// one would only be formed again.
    pub(crate) fn better_placement(&mut self) -> Option<DrainReason> {
        let group = self
            .phase
            .group()
            .filter(|group| self.progress.committed > group.start())?;
        let situation = Situation {
            generation: group.generation,
            n_changes: self.members.n_changes(),
            n_available: self.n_available(),
            is_elastic: self.journal.is_elastic,
            needs_second_machine: self.planner().needs_second_machine,
        };
        if let Some((known, reason)) = self.placing.known
            && known == situation
        {
            return reason;
        }

        let planned = self.replan(self.planner())?;
        let is_safer =
            situation.needs_second_machine && self.journal.is_left_alone && planned.only_machine().is_none();
        let reason = if is_safer {
            Some(DrainReason::Replicate)
        } else if planned.devices.len() > group.members.len() {
            Some(DrainReason::Grow)
        } else {
            let is_faster = self.view().gain(&planned, &self.journal.slowdowns) >= CLEAR_GAIN;
            (is_faster || self.view().returns_to_ranks(&planned)).then_some(DrainReason::Rebalance)
        };
        self.placing.known = Some((situation, reason));
        reason
    }

    /// Returns how many times as fast the group would be with elastic batches, if that is a clear gain.
    pub(crate) fn elastic_gain(&self, slowdowns: &Slowdowns) -> Option<f64> {
        if self.journal.is_elastic || !self.may_cut_ranks() || self.phase.group().is_none() {
            return None;
        }

        let largest_slice = Some(self.largest_slice());
        let planned = self.replan(Planner {
            largest_slice,
            slowdowns,
            ..self.planner()
        })?;
        Some(self.view().gain(&planned, slowdowns)).filter(|gain| planned.is_elastic() && *gain >= CLEAR_GAIN)
    }

    /// Estimates the group's speed against that of all attached and lost devices.
    pub(crate) fn speed_share(&self) -> Option<f64> {
        let n_training = self.phase.group()?.members.len();
        let all = self.all_devices();
        if all.len() <= n_training {
            return Some(1.0);
        }

        let best = self.planner().plan(&all)?;
        Some(self.view().gain(&best, &self.journal.slowdowns).recip().min(1.0))
    }

    /// Forgets the speeds of a machine that returns, because it may have been repaired.
    pub(crate) fn forget_speeds(&mut self, machine: &MachineName) {
        let mut slowdowns = self.journal.slowdowns.clone();
        slowdowns.0.retain(|device, _| device.machine != *machine);
        self.pacing.note(Change::MachineReturned(machine));
        self.set_speeds(slowdowns);
    }

    pub(crate) fn set_speeds(&mut self, slowdowns: Slowdowns) {
        if slowdowns != self.journal.slowdowns {
            self.persist(JournalRecord::Speeds { slowdowns });
            self.placing.known = None;
        }
    }

    /// Ends the generation without blaming the device. The report also counts after that end.
    pub(crate) fn device_out_of_memory(&mut self, device: &DeviceId, generation: Generation, n_images: u32) {
        self.placing.lacks_memory = true;
        self.placing.known = None;
        if generation == self.journal.generation {
            let cause = EndCause::OutOfMemory {
                device: device.clone(),
                n_images,
            };
            self.announce_end(Some(cause.clone()));
            self.end_generation(cause);
        }
    }
}
