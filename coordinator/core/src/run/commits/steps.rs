//! Committed steps. A step is committed once every device of the generation has reported it, and its
//! metrics are written once.

use m2t_common::protocol::report::{ReplacedFile, StepReport};
use m2t_common::{DeviceId, Recipe, Step};

use crate::output::Output;
use crate::pacing::{Pacing, StepContext};
use crate::run::commits::evaluations::Evaluations;
use crate::run::commits::progress::{Progress, data_wait_share};
use crate::run::generations::regroup::Regroup;
use crate::run::group::{LiveGroup, MemberStage};
use crate::run::idle::Idle;
use crate::run::journal::Journal;
use crate::run::phase::{GroupPhase, Phase};
use crate::{Core, Effect, JournalRecord, Notice, RegroupTiming};

/// Commits steps. Borrows what a committed step may change, and nothing else.
#[derive(Debug)]
pub(crate) struct StepHandler<'a> {
    progress: &'a mut Progress,
    pacing: &'a mut Pacing,
    group: &'a mut LiveGroup,
    phase: &'a mut GroupPhase,
    regroup: &'a mut Regroup,
    evaluations: &'a mut Evaluations,
    journal: &'a mut Journal,
    recipe: &'a Recipe,
    out: &'a mut Output,
}

impl Core {
    /// Returns the handler of steps; `None` without a generation, which alone can report any.
    pub(crate) fn step_handler(&mut self) -> Option<StepHandler<'_>> {
        let Phase::Generation(group, phase) = &mut self.phase else {
            return None;
        };
        Some(StepHandler {
            progress: &mut self.progress,
            pacing: &mut self.pacing,
            group,
            phase,
            regroup: &mut self.regroup,
            evaluations: &mut self.evaluations,
            journal: &mut self.journal,
            recipe: &self.settings.recipe,
            out: &mut self.out,
        })
    }

    /// Stops waiting for the reports of the steps up to `upto`, because their generation is over.
    pub(crate) fn give_up_reports(&mut self, upto: Step) {
        let published = self.progress.published;
        self.journal.record_gap(published, upto, &mut self.out);
        self.progress.published = published.max(upto);
    }
}

impl StepHandler<'_> {
    /// Handles a step that a device reports. Ignores repeated reports and steps beyond the end of the run.
    pub(crate) fn report(&mut self, device: &DeviceId, report: StepReport) {
        self.group.reach_stage(device, MemberStage::Running);
        let Some(member) = self.group.members.get_mut(device) else {
            return;
        };

        let step = report.step;
        if Some(step) > self.progress.last_step() || member.reports.contains_key(&step) {
            return;
        }
        if step <= self.progress.published {
            return self.group.reach_step(device, step);
        }

        member.data_wait = data_wait_share(&report);
        member.bottleneck = report.bottleneck;
        // A checkpoint may commit a step before any device has reported its metrics.
        if step <= self.progress.committed {
            self.group.reach_step(device, step);
            return self.publish(vec![report]);
        }

        let files = report.replaced.clone();
        member.reports.insert(step, report);
        self.replace(device, files);
        self.reach(device, MemberStage::Running, step);
    }

    /// Records that a device is at `stage` and `step`, and commits the steps that all devices have completed.
    pub(crate) fn reach(&mut self, device: &DeviceId, stage: MemberStage, step: Step) {
        self.group.reach_stage(device, stage);
        self.group.reach_step(device, step);
        self.commit(self.group.common_step());
    }

    /// Commits every step up to `upto`. Metrics come from the device of rank 0, or from the next device that
    /// has reported them.
    pub(crate) fn commit(&mut self, upto: Step) {
        let now = self.out.now;
        if upto <= self.progress.committed {
            return;
        }

        self.progress.committed = upto;
        self.progress.last_step_at = now;
        self.progress.has_trained = true;
        if let GroupPhase::Training { progressed, .. } = self.phase {
            *progressed = now;
        }
        self.regroup.n_fruitless = 0;
        self.regroup.isolation.stepped();
        self.regroup.idle = Idle::default();
        self.evaluations.running = None;
        self.evaluations.teacher_pass = None;

        for (step, reports) in self.group.take_reports(upto) {
            if step > self.progress.published {
                self.publish(reports);
            }
        }
    }

    /// Writes the metrics of a committed step. `reports` has at least one entry.
    fn publish(&mut self, reports: Vec<StepReport>) {
        let context = StepContext {
            now: self.out.now,
            placement: &self.group.placement,
            batch_per_rank: self.recipe.training.batch_per_rank(),
            evaluations: &self.evaluations.lines,
        };
        for notice in self.pacing.record(&reports, &context) {
            self.out.notify(notice);
        }

        let seconds_per_step = self.pacing.history().seconds_per_step().unwrap_or_default();
        let regroup = reports.first().and_then(|report| self.end_regroup(report.step));
        let generation = self.group.generation;
        let logged = self.progress.published;
        if let Some(committed) = self
            .progress
            .publish(reports, generation, regroup, seconds_per_step)
        {
            let before = Step(committed.report.step.0 - 1);
            self.journal.record_gap(logged, before, self.out);
            self.evaluations
                .measured(&committed.report, self.recipe, self.out);
            self.out.push(Effect::WriteMetrics(Box::new(committed)));
        }
    }

    /// Ends the current regroup if `step` is the first step of the generation.
    fn end_regroup(&mut self, step: Step) -> Option<RegroupTiming> {
        let is_over = matches!(self.phase, GroupPhase::Regrouping(_));
        if is_over || step <= self.group.start() {
            return None;
        }

        let timing = self.regroup.timer.take()?.end(self.out.now);
        let generation = self.group.generation;
        self.out.notify(Notice::Recovered { generation, timing });
        Some(timing)
    }

    /// Journals and reports each damaged file once.
    fn replace(&mut self, device: &DeviceId, files: Vec<ReplacedFile>) {
        for file in files {
            if !self.journal.damaged.contains_key(&file.sample) {
                self.journal
                    .persist(JournalRecord::Replaced(file.clone()), self.out);
                let machine = device.machine.clone();
                self.out.notify(Notice::Replaced { machine, file });
            }
        }
    }
}
