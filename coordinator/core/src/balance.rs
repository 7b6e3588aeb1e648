//! Gives each device a share of the batch that suits its speed.
//!
//! ```text
//! a window of steps ends ── its speeds promise a clear gain ──► they are journalled ─┐
//! a device comes, a slow one gets another chance, or elastic batches are turned on ──┴─► a better plan ─► drain ─► regroup
//! ```
//! All devices count as equally fast until a measurement is worth a regroup. Each such measurement doubles the next window, so
//! that speeds which keep changing cause few regroups. A device without a share is not measured, so its speed is forgotten after
//! a while, and it is tried again.

use std::collections::BTreeMap;
use std::time::Duration;

use m2t_common::protocol::placement::{CLEAR_GAIN, Planner, Slowdowns};
use m2t_common::recipe::Reduction;
use m2t_common::{Backoff, DeviceId, Generation, MachineName, Placement, Timestamp};

use crate::pace::lower_median;
use crate::speeds::MeasuredSpeeds;
use crate::{Core, DrainReason, EndCause, JournalRecord, Notice};

/// Lengths of a window of steps.
const WINDOWS: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(600));
/// Times for which a slow device stands by.
const RETRIES: Backoff = Backoff::new(Duration::from_secs(600), Duration::from_secs(8 * 3_600));
/// A regroup must save this many seconds in each step, and in the rest of the run.
const SAVED_PER_STEP: f64 = 0.002;
const SAVED_IN_ALL: f64 = 10.0;
/// A gain must exceed this many standard errors of the speeds.
const N_ERRORS: f64 = 4.0;

#[derive(Debug, Default)]
pub(crate) struct Balance {
    /// The newest speeds, whether or not they were worth a regroup.
    pub(crate) measured: Slowdowns,
    /// Rises with each window that ends in a regroup, and falls with each other one.
    unrest: u32,
    /// For each slow device, how often it was tried again, and when it is next.
    retries: BTreeMap<DeviceId, (u32, Option<Timestamp>)>,
    /// Whether a slice that is larger than a rank did not fit. That limits all devices, because they check each other's slices.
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
            batch_per_rank: training.batch_per_rank,
            largest_slice: self.journal.is_elastic.then(|| self.largest_slice()),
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

    fn largest_slice(&self) -> u32 {
        let rank = self.settings.recipe.training.batch_per_rank;
        if self.balance.lacks_memory {
            rank
        } else {
            Planner::largest_slice_for(rank)
        }
    }

    /// Plans a generation on `devices`, with a first device that can write checkpoints.
    pub(crate) fn place(&self, planner: &Planner<'_>, devices: &[DeviceId]) -> Option<Placement> {
        let mut placement = planner.plan(devices)?;
        self.choose_writer(&mut placement, devices, planner.source);
        Some(placement)
    }

    /// Returns the placement that a regroup would lead to now.
    fn replan(&self, planner: Planner<'_>) -> Option<Placement> {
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
        if let Some((known, reason)) = self.balance.known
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
            let is_faster = self.gain(&planned, &self.journal.slowdowns) >= CLEAR_GAIN;
            (is_faster || self.returns_to_ranks(&planned)).then_some(DrainReason::Rebalance)
        };
        self.balance.known = Some((situation, reason));
        reason
    }

    /// Returns how many times as fast as the newest generation a placement would be.
    pub(crate) fn gain(&self, planned: &Placement, slowdowns: &Slowdowns) -> f64 {
        let rank = self.settings.recipe.training.batch_per_rank;
        slowdowns.step_time(&self.journal.placement, rank) / slowdowns.step_time(planned, rank)
    }

    fn returns_to_ranks(&self, planned: &Placement) -> bool {
        self.journal.placement.is_elastic() && !planned.is_elastic()
    }

    /// Returns how many times as fast the group would be with elastic batches, if that is a clear gain.
    pub(crate) fn elastic_gain(&self) -> Option<f64> {
        if self.journal.is_elastic || !self.keeps_state_in_memory() || self.phase.group().is_none() {
            return None;
        }

        let slowdowns = &self.balance.measured;
        let largest_slice = Some(self.largest_slice());
        let planned = self.replan(Planner {
            largest_slice,
            slowdowns,
            ..self.planner()
        })?;
        Some(self.gain(&planned, slowdowns)).filter(|gain| planned.is_elastic() && *gain >= CLEAR_GAIN)
    }

    /// At the end of a window, journals its speeds if they are worth a regroup.
    pub(crate) fn settle_speeds(&mut self) {
        let length = WINDOWS.pause_after(self.balance.unrest);
        let rank = self.settings.recipe.training.batch_per_rank;
        let group = self.phase.reporting_group_mut();
        let Some(mut speeds) = group.and_then(|group| group.speeds.take(length, &group.placement, rank))
        else {
            return;
        };

        self.retry_slow_devices();

        // A window compares only the members. Their known speeds relate it to the other devices.
        let mut slowdowns = self.journal.slowdowns.clone();
        let scale = median(&slowdowns, &self.journal.placement);
        speeds.seconds_per_image /= scale;
        slowdowns.0.extend(
            speeds
                .slowdowns
                .0
                .iter()
                .map(|(device, slowdown)| (device.clone(), slowdown * scale)),
        );
        self.balance.measured.clone_from(&slowdowns);
        if self.is_placement_part_of_result() {
            return;
        }

        let planned = self.replan(Planner {
            slowdowns: &slowdowns,
            ..self.planner()
        });
        let worthwhile = planned.filter(|planned| self.is_worth_a_regroup(planned, &speeds));
        let Some(planned) = worthwhile else {
            self.balance.unrest = self.balance.unrest.saturating_sub(1);
            return;
        };

        let unplaced = self
            .phase
            .members()
            .filter(|device| planned.index_of(device).is_none());
        let standing_by = unplaced.cloned().collect();
        let percent = (100.0 * self.gain(&planned, &slowdowns)).round() as u64;
        self.notify(Notice::Rebalanced { percent, standing_by });
        self.balance.unrest += u32::from(WINDOWS.pause_after(self.balance.unrest + 1) > length);

        // The next group sets the scale, so that a device which stands by counts as slow, and is tried again.
        let scale = median(&slowdowns, &planned);
        slowdowns.0.values_mut().for_each(|slowdown| *slowdown /= scale);
        slowdowns.0.retain(|_, slowdown| *slowdown != 1.0);
        self.balance.measured.clone_from(&slowdowns);
        self.set_speeds(slowdowns);
    }

    /// Whether moving ranks would change a result that is otherwise repeatable. Floating-point sums depend on their order.
    fn is_placement_part_of_result(&self) -> bool {
        let recipe = &self.settings.recipe;
        let has_gpus = self.members.machines().any(|machine| machine.hello.has_gpus());
        let is_repeatable = !self.journal.is_elastic && (recipe.run.deterministic || !has_gpus);
        is_repeatable && recipe.training.reduction == Reduction::Float
    }

    /// The whole step counts, because a better balance does not shorten the time of the network.
    fn is_worth_a_regroup(&self, planned: &Placement, speeds: &MeasuredSpeeds) -> bool {
        let rank = self.settings.recipe.training.batch_per_rank;
        let [now, then] = [&self.journal.placement, planned]
            .map(|placement| self.balance.measured.step_time(placement, rank));
        let saved = (now - then) * speeds.seconds_per_image;
        let last = self.progress.last_step().unwrap_or_default();
        let n_left = last.0.saturating_sub(self.progress.committed.0);

        let least_gain = CLEAR_GAIN.max(1.0 + N_ERRORS * speeds.error);
        let is_clear = speeds.step_seconds >= least_gain * (speeds.step_seconds - saved);
        (is_clear && saved >= SAVED_PER_STEP && saved * n_left as f64 >= SAVED_IN_ALL)
            || self.returns_to_ranks(planned)
    }

    fn retry_slow_devices(&mut self) {
        let mut slowdowns = self.journal.slowdowns.clone();
        for (device, slowdown) in &self.journal.slowdowns.0 {
            let (n_retries, due) = self.balance.retries.entry(device.clone()).or_default();
            if self.phase.has_member(device) || *slowdown < 1.0 {
                *due = None;
            } else if *due.get_or_insert(self.out.now.after(RETRIES.pause_after(*n_retries))) <= self.out.now
            {
                *n_retries += 1;
                *due = None;
                slowdowns.0.remove(device);
            }
        }
        self.set_speeds(slowdowns);
    }

    /// Forgets the speeds of a machine that returns, because it may have been repaired.
    pub(crate) fn forget_speeds(&mut self, machine: &MachineName) {
        let mut slowdowns = self.journal.slowdowns.clone();
        for known in [&mut slowdowns, &mut self.balance.measured] {
            known.0.retain(|device, _| device.machine != *machine);
        }
        self.set_speeds(slowdowns);
    }

    fn set_speeds(&mut self, slowdowns: Slowdowns) {
        if slowdowns != self.journal.slowdowns {
            self.persist(JournalRecord::Speeds { slowdowns });
            self.balance.known = None;
        }
    }

    /// Ends the generation without blaming the device. The report also counts after that end.
    pub(crate) fn device_out_of_memory(&mut self, device: &DeviceId, generation: Generation, n_images: u32) {
        self.balance.lacks_memory = true;
        self.balance.known = None;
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

fn median(slowdowns: &Slowdowns, placement: &Placement) -> f64 {
    let devices = placement.devices.iter();
    lower_median(devices.map(|placed| slowdowns.of(&placed.device)).collect()).unwrap_or(1.0)
}
