//! How far the run is.

use std::collections::BTreeMap;

use m2t_common::protocol::report::StepReport;
use m2t_common::recipe::TrainingPlan;
use m2t_common::{Generation, Step, Timestamp};

use crate::effect::CommittedStep;
use crate::regroup_timing::RegroupTiming;

/// Steps between two announcements of what is recorded. Daemons keep four times as many reports anyway.
const ANNOUNCED_EVERY: u64 = 1_024;

#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// Follows from recipe and data set; `None` until the data set is known.
    pub(crate) plan: Option<TrainingPlan>,
    /// The newest committed step; after a restart, that of the newest checkpoint.
    pub(crate) committed: Step,
    /// The newest step whose metrics were written, or are known to be lost.
    pub(crate) published: Step,
    /// The newest step that the daemons know to be recorded.
    announced: Step,
    /// Steps that the current generation dropped, and whether a device told why.
    dropped: BTreeMap<Step, bool>,
    /// The newest step with metrics, unless it is to be repeated.
    pub(crate) latest: Option<CommittedStep>,
    /// Whether a step was committed since this coordinator started.
    pub(crate) has_trained: bool,
    /// When the newest step was committed; before the first, when the coordinator started.
    pub(crate) last_step_at: Timestamp,
}

impl Progress {
    /// Returns the last step of the run; `None` until the data set is known.
    pub(crate) fn last_step(&self) -> Option<Step> {
        self.plan.as_ref().map(|plan| Step(plan.schedule.total_steps))
    }

    /// Begins at the newest checkpoint.
    pub(crate) fn restore(&mut self, start: Step, now: Timestamp) {
        self.committed = start;
        self.published = start;
        self.last_step_at = now;
    }

    /// Continues a generation that started at `start`. Steps up to `written`, the last one of the metrics file,
    /// were committed by that generation or an earlier one.
    pub(crate) fn resume(&mut self, start: Step, written: Step) {
        self.committed = self.committed.max(written).max(start);
        self.published = written;
    }

    /// Returns to the step at which a new generation starts.
    pub(crate) fn rewind(&mut self, start: Step) {
        self.committed = start;
        self.published = self.published.min(start);
        self.dropped.clear();
        self.announced = self.announced.min(start);
        self.latest = self.latest.take().filter(|latest| latest.report.step <= start);
    }

    /// Records that `step` was dropped. Returns whether that is new, and whether the reason is.
    pub(crate) fn drop_step(&mut self, step: Step, has_reason: bool) -> (bool, bool) {
        let before = self.dropped.get(&step).copied();
        self.dropped.insert(step, has_reason || before == Some(true));
        (before.is_none(), has_reason && before != Some(true))
    }

    /// Returns whether to announce now that all steps up to `recorded` are recorded.
    pub(crate) fn announces(&mut self, recorded: Step) -> bool {
        let is_due = recorded.0 >= self.announced.0 + ANNOUNCED_EVERY;
        if is_due {
            self.announced = recorded;
        }
        is_due
    }

    /// Records a committed step as published and returns its metrics. `reports` come in the order of the ranks.
    pub(crate) fn publish(
        &mut self,
        reports: Vec<StepReport>,
        generation: Generation,
        regroup: Option<RegroupTiming>,
        seconds_per_step: f64,
    ) -> Option<CommittedStep> {
        let wait = |report: &StepReport| (data_wait_share(report), report.bottleneck);
        let worst = reports.iter().map(wait).max_by(|a, b| a.0.total_cmp(&b.0));
        let (data_wait, bottleneck) = worst.unwrap_or_default();
        let slowest = reports.iter().map(|report| report.duration).max()?;

        let plan = self.plan.as_ref()?;
        let mut reports = reports.into_iter();
        let mut report = reports.next()?;
        // In a large group only some devices send the losses of all ranks.
        if report.loss_by_rank.is_empty() {
            let mut losses = reports.map(|other| other.loss_by_rank);
            report.loss_by_rank = losses.find(|losses| !losses.is_empty()).unwrap_or_default();
        }

        self.published = report.step;

        let done = Step(report.step.0.saturating_sub(1));
        let total_steps = plan.schedule.total_steps;
        let left = total_steps.saturating_sub(report.step.0) as f64;
        let seconds = slowest.as_secs_f64();
        let committed = CommittedStep {
            generation,
            epoch: plan.sampler.epoch(done),
            step_in_epoch: plan.sampler.step_in_epoch(done),
            steps_per_epoch: plan.sampler.steps_per_epoch(),
            total_steps,
            rates: plan.schedule.at(done),
            images_per_second: if seconds > 0.0 {
                plan.sampler.global_batch() as f64 / seconds
            } else {
                0.0
            },
            data_wait,
            bottleneck,
            regroup,
            remaining_seconds: left * seconds_per_step,
            report,
        };

        self.latest = Some(committed.clone());
        Some(committed)
    }
}

/// Returns the share of a step that a device spent waiting for data, 0 to 1.
pub(crate) fn data_wait_share(report: &StepReport) -> f64 {
    if report.duration.is_zero() {
        return 0.0;
    }
    (report.data_wait.as_secs_f64() / report.duration.as_secs_f64()).min(1.0)
}
