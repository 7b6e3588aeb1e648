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

use m2t_common::protocol::placement::{CLEAR_GAIN, Slowdowns};
use m2t_common::recipe::Reduction;
use m2t_common::{Backoff, DeviceId, Placement, Timestamp};

use super::speeds::MeasuredSpeeds;
use super::{Proposal, RunView, StepHistory, lower_median};
use crate::Notice;

/// Lengths of a window of steps.
const WINDOWS: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(600));
/// Times for which a slow device stands by.
const RETRIES: Backoff = Backoff::new(Duration::from_secs(600), Duration::from_secs(8 * 3_600));
/// A regroup must save this many seconds in each step, and in the rest of the run beyond the cost of its first step.
const SAVED_PER_STEP: f64 = 0.002;
const SAVED_IN_ALL: f64 = 10.0;
/// A gain must exceed this many standard errors of the speeds.
const N_ERRORS: f64 = 4.0;

#[derive(Debug, Default)]
pub(super) struct Balance {
    /// The newest speeds, whether or not they were worth a regroup.
    pub(super) measured: Slowdowns,
    /// Rises with each window that ends in a regroup, and falls with each other one.
    unrest: u32,
    /// For each slow device, how often it was tried again, and when it is next.
    retries: BTreeMap<DeviceId, (u32, Option<Timestamp>)>,
}

impl Balance {
    /// At the end of a window, proposes its speeds if they are worth a regroup.
    pub(super) fn propose(&mut self, history: &mut StepHistory, run: &RunView<'_>) -> Option<Proposal> {
        let length = WINDOWS.pause_after(self.unrest);
        let speeds = history.sample.take(
            length,
            &run.journal.placement,
            run.recipe.training.batch_per_rank(),
        )?;

        let known = self.without_retried(run);
        self.rebalance(speeds, known.clone(), history, run).or_else(|| {
            (known != run.journal.slowdowns).then_some(Proposal::Rebalance {
                slowdowns: known,
                notice: None,
            })
        })
    }

    fn rebalance(
        &mut self,
        mut speeds: MeasuredSpeeds,
        mut slowdowns: Slowdowns,
        history: &StepHistory,
        run: &RunView<'_>,
    ) -> Option<Proposal> {
        // A window compares only the members. Their known speeds relate it to the other devices.
        let scale = median(&slowdowns, &run.journal.placement);
        speeds.seconds_per_image /= scale;
        slowdowns.0.extend(
            speeds
                .slowdowns
                .0
                .iter()
                .map(|(device, slowdown)| (device.clone(), slowdown * scale)),
        );
        self.measured.clone_from(&slowdowns);
        if Self::is_placement_part_of_result(run) {
            return None;
        }

        let planned = run.cluster.placement_for(&slowdowns);
        let worthwhile = planned.filter(|planned| self.is_worth_a_regroup(planned, &speeds, history, run));
        let Some(planned) = worthwhile else {
            self.unrest = self.unrest.saturating_sub(1);
            return None;
        };

        let members = run
            .journal
            .placement
            .devices
            .iter()
            .map(|placed| placed.device.clone());
        let mut standing_by = Vec::from_iter(members.filter(|device| planned.index_of(device).is_none()));
        standing_by.sort();
        let percent = (100.0 * run.gain(&planned, &slowdowns)).round() as u64;
        let notice = Some(Box::new(Notice::Rebalanced { percent, standing_by }));
        self.unrest += u32::from(WINDOWS.pause_after(self.unrest + 1) > WINDOWS.pause_after(self.unrest));

        // The next group sets the scale, so that a device which stands by counts as slow, and is tried again.
        let scale = median(&slowdowns, &planned);
        slowdowns.0.values_mut().for_each(|slowdown| *slowdown /= scale);
        slowdowns.0.retain(|_, slowdown| *slowdown != 1.0);
        self.measured.clone_from(&slowdowns);
        Some(Proposal::Rebalance { slowdowns, notice })
    }

    /// Whether moving ranks would change a result that is otherwise repeatable. Floating-point sums depend on their order.
    fn is_placement_part_of_result(run: &RunView<'_>) -> bool {
        let recipe = run.recipe;
        let has_gpus = run.cluster.has_gpus();
        let is_repeatable = !run.journal.is_elastic && recipe.run.repeats_bits(has_gpus);
        is_repeatable && recipe.training.reduction == Reduction::Float
    }

    /// The whole step counts, because a better balance does not shorten the time of the network.
    fn is_worth_a_regroup(
        &self,
        planned: &Placement,
        speeds: &MeasuredSpeeds,
        history: &StepHistory,
        run: &RunView<'_>,
    ) -> bool {
        let rank = run.recipe.training.batch_per_rank();
        let [now, then] =
            [&run.journal.placement, planned].map(|placement| self.measured.step_time(placement, rank));
        let saved = (now - then) * speeds.seconds_per_image;
        let n_left = run.n_steps_left();

        let least_gain = CLEAR_GAIN.max(1.0 + N_ERRORS * speeds.error);
        let is_clear = speeds.step_seconds >= least_gain * (speeds.step_seconds - saved);
        (is_clear && saved >= SAVED_PER_STEP && saved * n_left as f64 >= SAVED_IN_ALL + history.start_seconds)
            || run.returns_to_ranks(planned)
    }

    /// Returns the journalled speeds without those of the slow devices that get another chance.
    fn without_retried(&mut self, run: &RunView<'_>) -> Slowdowns {
        let mut slowdowns = run.journal.slowdowns.clone();
        for (device, slowdown) in &run.journal.slowdowns.0 {
            let (n_retries, due) = self.retries.entry(device.clone()).or_default();
            if run.journal.placement.index_of(device).is_some() || *slowdown < 1.0 {
                *due = None;
            } else if *due.get_or_insert(run.now.after(RETRIES.pause_after(*n_retries))) <= run.now {
                *n_retries += 1;
                *due = None;
                slowdowns.0.remove(device);
            }
        }
        slowdowns
    }
}

fn median(slowdowns: &Slowdowns, placement: &Placement) -> f64 {
    let devices = placement.devices.iter();
    lower_median(devices.map(|placed| slowdowns.of(&placed.device)).collect()).unwrap_or(1.0)
}
