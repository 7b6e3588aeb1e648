//! Evaluations and measures of the encoders, which the devices take at intervals, and the verdicts on them.
//!
//! An evaluation is not part of a step. After a regroup at its step it may run twice, but it counts once. No
//! step is committed meanwhile, so its completed rounds show that the group does not hang.

use m2t_common::protocol::manifest::CheckpointName;
use m2t_common::protocol::report::{StepReport, TeacherPass};
use m2t_common::quality::evaluation::{EvaluationLine, Method};
use m2t_common::quality::verdict::{
    self, Circumstances, Judgement, MeasureHistory, Outset, Stage, Verdict, VerdictKind,
};
use m2t_common::quality::{self, MeasureLog, Measures};
use m2t_common::recipe::{EncoderKind, EvaluationMode};
use m2t_common::{Recipe, Step};

use crate::output::Output;
use crate::{Core, Effect, Notice};

#[derive(Debug, Default)]
pub(crate) struct Evaluations {
    /// Results, oldest first.
    pub(crate) lines: Vec<EvaluationLine>,
    pub(crate) running: Option<EvaluationProgress>,
    pub(crate) teacher_pass: Option<TeacherPass>,
    pub(crate) measures: MeasureHistory,
    /// The parts of the last step's loss.
    losses: Measures,
    /// Whether this process has warned of the present collapse.
    pub(crate) is_collapse_told: bool,
    /// Whether it has reported that the online probe has no held-out images.
    is_lack_told: bool,
    /// Whether it has formed a generation only to evaluate the last state.
    pub(crate) is_last_repeated: bool,
    /// The step of a collapsed or diverged state, until the last healthy checkpoint is named.
    pub(crate) unadvised: Option<Step>,
}

/// Progress of the current evaluation, in rounds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EvaluationProgress {
    pub(crate) step: Step,
    pub(crate) done: u64,
    pub(crate) of: u64,
}

impl EvaluationProgress {
    pub(crate) fn share(self) -> f64 {
        (self.done as f64 / self.of.max(1) as f64).min(1.0)
    }
}

impl Evaluations {
    pub(crate) fn shown_measures(&self) -> Measures {
        let mut shown = self.measures.newest.clone();
        shown.retain(|name, _| quality::is_shown(name));
        shown.extend(self.losses.clone());
        shown
    }

    /// Whether all that a run evaluates at step 0 is known, so that a new generation need not repeat it.
    pub(crate) fn has_start(&self, recipe: &Recipe) -> bool {
        let run = &recipe.run;
        let has_own = |method| {
            self.n_at_start(EncoderKind::Teacher, method) > 0
                && (self.n_at_start(EncoderKind::Calibrated, method) > 0
                    || recipe.views_of_statistics().is_empty())
                && self.n_at_start(EncoderKind::Untouched, method) >= recipe.baseline_sizes().len()
        };
        let has_classes = has_own(Method::Probe)
            && self.n_at_start(EncoderKind::Student, Method::Probe) >= usize::from(run.evaluate_student)
            && self.n_at_start(EncoderKind::Frozen, Method::Probe)
                >= usize::from(recipe.training.distill.is_some());

        if run.evaluate_masks {
            return has_own(Method::Segmentation) && (has_classes || run.evaluate == EvaluationMode::Off);
        }
        has_classes
    }

    fn n_at_start(&self, encoder: EncoderKind, method: Method) -> usize {
        let at_start = self.lines.iter().filter(|line| line.step == Step(0));
        at_start
            .filter(|line| line.is_same_series(encoder, method))
            .count()
    }

    /// Forgets the evaluations after step `after`, because the next generation repeats them.
    pub(crate) fn truncate_after(&mut self, after: Step, recipe: &Recipe) {
        self.running = None;
        self.teacher_pass = None;
        self.lines.retain(|line| line.step <= after);
        self.measures.truncate_after(after, recipe);
        self.unadvised = self.unadvised.filter(|step| *step <= after);
    }

    /// Takes the measures of a committed step, and warns when they begin to show a collapse.
    pub(crate) fn measured(&mut self, report: &StepReport, recipe: &Recipe, out: &mut Output) {
        self.measures.initial.extend(report.initial_measures.clone());
        self.measures.add(report.step, report.measures.clone(), recipe);
        self.losses.clone_from(&report.measures);
        self.losses.retain(|name, _| quality::is_of_loss(name));

        let collapse = self.measures.collapse(recipe);
        let was_told = std::mem::replace(&mut self.is_collapse_told, collapse.is_some());
        if !was_told && let Some(verdict) = collapse {
            out.notify(Notice::Judged { verdict });
            self.unadvised = Some(report.step);
        }
    }

    /// Returns the newest result of each encoder and method of classification. Those of the pretrained weights, on masks and
    /// of the online probe have fields of their own in the status.
    pub(crate) fn newest(&self) -> Vec<EvaluationLine> {
        let mut newest = Vec::new();
        for encoder in [EncoderKind::Teacher, EncoderKind::Student, EncoderKind::Random] {
            for method in [Method::Knn, Method::Probe, Method::Linear] {
                newest.extend(self.newest_of(encoder, method));
            }
        }
        newest
    }

    pub(crate) fn newest_of(&self, encoder: EncoderKind, method: Method) -> Option<EvaluationLine> {
        let line = self
            .lines
            .iter()
            .rfind(|line| line.is_same_series(encoder, method));
        line.cloned().map(EvaluationLine::brief)
    }
}

impl Core {
    pub(crate) fn evaluated(&mut self, mut line: EvaluationLine) {
        let step = line.step;
        let Some(plan) = self.progress.plan.as_ref() else {
            return;
        };
        if step.0 > plan.schedule.total_steps {
            return;
        }

        line.epoch = step.0 / plan.sampler.steps_per_epoch();
        line.generation = self.journal.generation;
        let repeats = |known: &EvaluationLine| known.measures_the_same(&line) && known.step >= line.step;
        if self.evaluations.lines.iter().any(repeats) {
            return;
        }

        let was_below = self.below_start().is_some();
        self.evaluations.lines.push(line.clone());
        let result = self.settings.recipe.result_name();
        let evaluation = Box::new(line.clone().brief());
        self.notify(Notice::Evaluated { evaluation, result });

        // The frozen teacher is the last that step 0 evaluates.
        if line.is_same_series(EncoderKind::Frozen, Method::Knn)
            && let Some(outset) = Outset::of(&self.evaluations.lines, &self.settings.recipe)
        {
            self.notify(Notice::TeacherCompared { outset });
        }

        self.out.push(Effect::WriteEvaluation(Box::new(line)));
        if !was_below && let Some(verdict) = self.below_start() {
            self.notify(Notice::Judged { verdict });
        }
    }

    /// Takes the measures of a checkpoint that is about to count.
    pub(crate) fn checkpoint_measures(&mut self, name: &CheckpointName, measures: MeasureLog) {
        if self.checkpoints.verifying.contains(name) {
            self.evaluations
                .measures
                .complete(measures, &self.settings.recipe);
        }
    }

    /// Warns once, although every generation finds the lack again.
    pub(crate) fn lacks_online_probe(&mut self, reason: String) {
        if !std::mem::replace(&mut self.evaluations.is_lack_told, true) {
            self.notify(Notice::NoOnlineProbe { reason });
        }
    }

    pub(crate) fn judgement(&self) -> Judgement {
        let Evaluations { lines, measures, .. } = &self.evaluations;

        // A run that evaluates has ended once its last state is evaluated by both methods. The probe comes second.
        let decisive = match Method::leading(lines) {
            Method::Knn => Method::Probe,
            other => other,
        };
        let probed = lines
            .iter()
            .rfind(|line| line.is_same_series(EncoderKind::Teacher, decisive));
        let reached = probed.map_or(self.progress.committed, |line| line.step);
        let mut circumstances = Circumstances::from(Stage::Ongoing);
        if Some(reached) == self.progress.last_step() {
            circumstances.stage = Stage::Ended;
            circumstances.last_step = reached;
        }

        verdict::judge(lines, measures, &self.settings.recipe, circumstances)
    }

    fn below_start(&self) -> Option<Verdict> {
        let mut verdicts = self.judgement().verdicts.into_iter();
        verdicts.find(|verdict| verdict.kind == VerdictKind::BelowStart)
    }
}
