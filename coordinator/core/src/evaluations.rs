//! Evaluations of the encoders, which the devices run at intervals.
//!
//! An evaluation is not part of a step. After a regroup at its step it may run twice, but it counts once. No
//! step is committed meanwhile, so its completed rounds show that the group does not hang.

use m2t_common::Step;
use m2t_common::evaluation::{EncoderKind, Evaluation, EvaluationLine, Method};

use crate::{Core, Effect, Notice};

#[derive(Debug, Default)]
pub(crate) struct Evaluations {
    /// Results, oldest first.
    pub(crate) lines: Vec<EvaluationLine>,
    pub(crate) running: Option<EvaluationProgress>,
}

/// Progress of the current evaluation, in rounds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EvaluationProgress {
    pub(crate) step: Step,
    pub(crate) done: u64,
    pub(crate) of: u64,
}

impl Evaluations {
    /// Forgets the evaluations after step `after`, because the next generation repeats them.
    pub(crate) fn truncate_after(&mut self, after: Step) {
        self.running = None;
        self.lines.retain(|line| line.step <= after);
    }

    /// Returns the newest result of each encoder and method.
    pub(crate) fn newest(&self) -> Vec<EvaluationLine> {
        let mut newest = Vec::new();
        for encoder in [EncoderKind::Teacher, EncoderKind::Student, EncoderKind::Random] {
            for method in [Method::Knn, Method::Probe, Method::Linear] {
                let mut lines = self.lines.iter();
                newest.extend(lines.rfind(|line| line.is_same_series(encoder, method)).cloned());
            }
        }
        newest
    }
}

impl Core {
    pub(crate) fn evaluated(&mut self, evaluation: Evaluation) {
        let step = evaluation.step;
        let Some(plan) = self.progress.plan.as_ref() else {
            return;
        };
        if step.0 == 0 || step.0 > plan.schedule.total_steps {
            return;
        }
        let epoch = step.0 / plan.sampler.steps_per_epoch();
        let knn = self.settings.recipe.run.knn_settings();
        let line = EvaluationLine::new(&evaluation, (epoch, self.journal.generation), knn);
        let mut known = self.evaluations.lines.iter();
        if !known.any(|known| known.is_same_series(line.encoder, line.method) && known.step >= line.step) {
            self.evaluations.lines.push(line.clone());
            self.notify(Notice::Evaluated { epoch, evaluation });
            self.out.push(Effect::WriteEvaluation(Box::new(line)));
        }
    }
}
