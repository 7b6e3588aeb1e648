//! The one history of step times. It has the newest steps of a generation in full, a sample of a longer window, and sums over all.

use std::collections::VecDeque;
use std::time::Duration;

use m2t_common::protocol::pace::StepTimes;
use m2t_common::protocol::report::StepReport;
use m2t_common::quality::evaluation::{EvaluationLine, Method};
use m2t_common::{Placement, Step, Timestamp};

use super::speeds::SpeedWindow;
use super::stalls::{Stalls, stalled};
use super::{PacedStep, StepExchange, lower_median};
use crate::Notice;

/// Steps that are kept in full, and those of them from which the speed is taken.
const N_RECENT: usize = 30;
const N_FOR_SPEED: usize = 20;
/// From so many steps on, their times say something about the next.
const N_ENOUGH: usize = 5;
/// So many long steps in a row are no stalls, but a lower speed.
const N_IN_A_ROW: usize = 3;
/// A first step that took more seconds has stalled.
const LONGEST_START: f64 = 60.0;

#[derive(Debug, Default)]
pub(crate) struct StepHistory {
    recent: VecDeque<TimedStep>,
    pub(super) sample: SpeedWindow,
    /// Without the first step of each generation, which is slow.
    pub(super) totals: Totals,
    pub(super) stalls: Stalls,
    /// The most seconds by which the first step of a generation was slower than the next ones. On GPUs, it searches for kernels.
    pub(super) start_seconds: f64,
    /// For each device of the placement.
    is_slow: Vec<bool>,
}

/// What a step's reports do not say.
pub(crate) struct StepContext<'a> {
    pub(crate) now: Timestamp,
    pub(crate) placement: &'a Placement,
    pub(crate) batch_per_rank: u32,
    /// Oldest first.
    pub(crate) evaluations: &'a [EvaluationLine],
}

#[derive(Debug)]
struct TimedStep {
    step: Step,
    at: Timestamp,
    /// That of the slowest device.
    whole: Duration,
    /// Without the wait for data, which says nothing about a device that hangs.
    busy: Duration,
    /// The seconds of a stall that does not recur.
    stalled: f64,
    /// The seconds of the evaluation that came before the step, which are part of its duration.
    evaluating: f64,
    exchange: Option<StepExchange>,
    /// In the order of the placement. Empty unless all have measured their times.
    devices: Vec<PacedStep>,
}

/// Sums over steps, without evaluations and single stalls.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Totals {
    pub(super) n_steps: u64,
    /// The devices' own account leaves out what they measure between steps.
    reported_seconds: f64,
    /// The coordinator's account is too short if reports have waited for it.
    observed_seconds: f64,
}

impl Totals {
    pub(super) fn since(self, earlier: Self) -> Self {
        Self {
            n_steps: self.n_steps.saturating_sub(earlier.n_steps),
            reported_seconds: self.reported_seconds - earlier.reported_seconds,
            observed_seconds: self.observed_seconds - earlier.observed_seconds,
        }
    }

    pub(super) fn seconds(self) -> f64 {
        self.reported_seconds.max(self.observed_seconds)
    }
}

impl StepHistory {
    /// `reports` come in the order of the placement.
    pub(super) fn add(&mut self, reports: &[StepReport], context: &StepContext<'_>) -> Vec<Notice> {
        let Some(first) = reports.first() else {
            return Vec::new();
        };

        let longest = |part: fn(&StepReport) -> Duration| reports.iter().map(part).max().unwrap_or_default();
        let whole = longest(|report| report.duration);
        let mut timed = TimedStep {
            step: first.step,
            at: context.now,
            whole,
            busy: whole.saturating_sub(longest(|report| report.data_wait)),
            stalled: 0.0,
            evaluating: 0.0,
            exchange: StepExchange::of_all(reports),
            devices: super::compare_devices(reports, context).unwrap_or_default(),
        };

        self.add_to_totals(&mut timed, first, context);
        if !timed.devices.is_empty() {
            let own = timed.devices.iter().map(|paced| super::own_seconds(paced.times));
            self.sample.add(first.duration, own.collect());
        }

        if self.recent.len() == N_RECENT {
            self.recent.pop_front();
        }
        self.recent.push_back(timed);
        if self.recent.len() == N_ENOUGH {
            let start = self.recent[0].busy.saturating_sub(self.typical()).as_secs_f64();
            self.start_seconds = self.start_seconds.max(start.min(LONGEST_START));
        }

        self.name_slow_devices(context.placement)
    }

    fn add_to_totals(&mut self, timed: &mut TimedStep, first: &StepReport, context: &StepContext<'_>) {
        let Some(before) = self.recent.back() else {
            return;
        };

        let evaluation = newest_first(context.evaluations)
            .next()
            .filter(|lines| (before.step..timed.step).contains(&lines[0].step));
        let evaluating = evaluation.map_or(0.0, |lines| self.seconds_of(lines));
        timed.evaluating = evaluating;
        let n_steps = timed.step.0.saturating_sub(before.step.0);
        let reported = (first.duration.as_secs_f64() - evaluating).max(0.0);
        let observed = (timed.at.since(before.at).as_secs_f64() - evaluating).max(0.0);

        let stall = stalled(reported, self.usual_seconds());
        let waited = timed
            .whole
            .saturating_sub(timed.busy)
            .as_secs_f64()
            .max(self.stalls.outage_at(before.step));
        if stall > 0.0 && !self.stalls.add(stall, waited > stall / 2.0) {
            timed.stalled = stall;
        }

        // Between two steps the devices only measure their features. Any other gap is the coordinator's own.
        let gap = if first
            .measures
            .keys()
            .all(|name| m2t_common::quality::is_of_loss(name))
        {
            stalled(observed - stall, n_steps as f64 * self.usual_seconds())
        } else {
            0.0
        };

        self.totals.n_steps = self.totals.n_steps.saturating_add(n_steps);
        self.totals.reported_seconds += n_steps as f64 * (reported - timed.stalled);
        self.totals.observed_seconds += (observed - timed.stalled - gap).max(0.0);
    }

    /// Returns what the next step takes unless it stalls.
    pub(super) fn usual_seconds(&self) -> f64 {
        let newest = self
            .recent
            .iter()
            .rev()
            .take(N_IN_A_ROW)
            .map(|step| step.whole)
            .min();
        self.typical().max(newest.unwrap_or_default()).as_secs_f64()
    }

    /// Returns what the evaluation with these `lines` took, without the wait for images that were away. The results on masks
    /// share one time, and those on classes another.
    pub(super) fn seconds_of(&self, lines: &[EvaluationLine]) -> f64 {
        let mut on_masks = 0.0;
        let mut on_classes = 0.0;
        for line in lines {
            match line.method {
                Method::Segmentation => on_masks = line.seconds.max(on_masks),
                _ => on_classes = line.seconds.max(on_classes),
            }
        }

        let seconds = on_masks + on_classes;
        let outage = self.stalls.outage_at(lines[0].step);
        if outage <= seconds {
            seconds - outage
        } else {
            seconds
        }
    }

    fn name_slow_devices(&mut self, placement: &Placement) -> Vec<Notice> {
        self.is_slow.resize(placement.devices.len(), false);

        let mut notices = Vec::new();
        for (position, placed) in placement.devices.iter().enumerate() {
            let is_slow = super::is_slow(self.of_device(position), self.is_slow[position]);
            if std::mem::replace(&mut self.is_slow[position], is_slow) == is_slow {
                continue;
            }

            let device = placed.device.clone();
            notices.push(match self.slowdown(position).zip(self.times(position)) {
                Some((slowdown, times)) => Notice::SlowDevice {
                    device,
                    slowdown,
                    times,
                },
                None => Notice::KeepsUp { device },
            });
        }
        notices
    }

    pub(super) fn restart(&mut self) {
        self.recent.clear();
        self.sample = SpeedWindow::default();
        self.totals = Totals::default();
        self.is_slow.clear();
    }

    /// Returns the mean duration in seconds, without evaluations and single stalls; `None` before the first step.
    pub(crate) fn seconds_per_step(&self) -> Option<f64> {
        let n_steps = self.newest().count();
        let total: f64 = self
            .newest()
            .map(|step| (step.whole.as_secs_f64() - step.evaluating - step.stalled).max(0.0))
            .sum();
        (n_steps > 0).then(|| total / n_steps as f64)
    }

    /// Returns the median duration, which no stall or evaluation changes; 0 before the first step.
    pub(crate) fn typical(&self) -> Duration {
        let mut all = Vec::from_iter(self.newest().map(|step| step.whole));
        all.sort_unstable();
        all.get(all.len().saturating_sub(1) / 2)
            .copied()
            .unwrap_or_default()
    }

    /// Returns the longest duration without the wait for data; `None` until enough steps are measured.
    pub(crate) fn longest_of_enough(&self) -> Option<Duration> {
        let longest = self.newest().map(|step| step.busy).max();
        longest.filter(|_| self.recent.len() >= N_ENOUGH)
    }

    /// Returns the mean times of the device at a position of the placement; `None` before its first step.
    pub(crate) fn times(&self, position: usize) -> Option<StepTimes> {
        let n_steps = u32::try_from(self.of_device(position).count())
            .ok()
            .filter(|n| *n > 0)?;
        let mean = |part: fn(&StepTimes) -> Duration| {
            let parts = self.of_device(position).map(|step| part(&step.times));
            parts.fold(Duration::ZERO, Duration::saturating_add) / n_steps
        };
        let is_gpu = self.of_device(position).any(|step| step.times.gpu_wait.is_some());
        Some(StepTimes {
            compute: mean(|times| times.compute),
            data: mean(|times| times.data),
            peers: mean(|times| times.peers),
            gpu_wait: is_gpu.then(|| mean(|times| times.gpu_wait.unwrap_or_default())),
        })
    }

    /// Returns the median lag of a slow device; `None` if it keeps up.
    pub(crate) fn slowdown(&self, position: usize) -> Option<f64> {
        self.is_slow.get(position).filter(|is_slow| **is_slow)?;
        lower_median(self.of_device(position).filter_map(|step| step.lag).collect())
    }

    pub(super) fn exchanges(&self) -> impl Iterator<Item = &StepExchange> {
        self.recent.iter().filter_map(|step| step.exchange.as_ref())
    }

    fn newest(&self) -> impl Iterator<Item = &TimedStep> {
        self.recent.range(self.recent.len().saturating_sub(N_FOR_SPEED)..)
    }

    fn of_device(&self, position: usize) -> impl Iterator<Item = &PacedStep> {
        self.recent
            .iter()
            .filter_map(move |step| step.devices.get(position))
    }
}

/// Returns the lines of each evaluation. None of the slices is empty.
pub(super) fn newest_first(lines: &[EvaluationLine]) -> impl Iterator<Item = &[EvaluationLine]> {
    lines.chunk_by(|one, next| one.step == next.step).rev()
}
