//! Evaluates a state of a run: its encoders or its head, and at step 0 what it is compared with: the initial weights with
//! the statistics of the views or at other image sizes, and a frozen teacher.

use std::collections::BTreeMap;
use std::time::Instant;

use m2t_common::Step;
use m2t_common::quality::evaluation::{Classifier, EvaluationLine, Method};
use m2t_common::recipe::{EncoderKind, LinearHead, Recipe, WeightsOrigin};
use m2t_data::Index;
use m2t_data::loader::CenterCrop;
use m2t_encoder::embedding::teacher::Teacher;
use m2t_encoder::embedding::{Embedder, Encoder, ImageSet, Pass, PassError};
use m2t_encoder::evaluation::Evaluator;
use m2t_encoder::evaluation::classes::heads::{self, Head};
use m2t_encoder::state::{State, StatisticsSet};
use tch::Tensor;

use super::objective::{Candidates, Logits, Objective};

/// The evaluations of a run, in their order. Masks come first, because the verdict follows k-NN whenever that is the newer result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    Masks,
    /// By k-NN and probe, or by the head of a linear evaluation.
    Classes,
    OnlineProbe,
}

/// Those that the recipe asks for. An error fails each evaluation, but not the run.
pub type Evaluators = BTreeMap<Purpose, anyhow::Result<Evaluator>>;

type Results = Result<Vec<EvaluationLine>, PassError>;

/// What an evaluation reads of a run.
pub struct StateEvaluation<'a> {
    pub recipe: &'a Recipe,
    pub objective: &'a dyn Objective,
    pub teacher: Option<&'a Teacher>,
    pub state: &'a State,
    /// The training images.
    pub train: &'a Index,
}

impl StateEvaluation<'_> {
    /// Returns the most passes over images that [`Self::run`] makes.
    pub fn n_passes(&self, evaluator: &Evaluator) -> u64 {
        let recipe = self.recipe;
        if self.state.step > Step(0) || recipe.training.linear.is_some() {
            return evaluator.n_passes() + u64::from(self.grid().is_some());
        }
        let has_views = u64::from(!recipe.views_of_statistics().is_empty());
        let n_encoders =
            1 + has_views + recipe.baseline_sizes().len() as u64 + u64::from(self.teacher.is_some());
        n_encoders * evaluator.n_passes() + has_views + u64::from(recipe.calibrates_baseline())
    }

    /// Evaluates the state on all devices of a group. Every device must call this with the same state.
    pub fn run(&self, opened: &anyhow::Result<Evaluator>, pass: Pass<'_>) -> Results {
        let Self { recipe, state, .. } = *self;
        let statistics = &state.statistics.of_rank_0(recipe.training.world, pass.group)?;

        let began = Instant::now();
        let evaluator = Evaluator::agreed(opened, pass.group)?;
        let classifier = evaluator.classes().map(|classes| &classes.protocol.classifier);
        let mut lines = match (self.objective.candidates(state, statistics), &state.online_probe) {
            (_, Some(probe)) if matches!(classifier, Some(Classifier::Trained(Method::Online))) => {
                let teacher = Encoder::of_state(recipe, state, EncoderKind::Teacher, statistics);
                let logits = |images: &Tensor| vec![probe.logits(&teacher.features(images))];
                self.best_head(evaluator, EncoderKind::Teacher, &logits, pass)?
            }
            (Candidates::Classifiers(side, logits), _) => self.best_head(evaluator, side, &*logits, pass)?,
            (Candidates::Encoders(sides), _) => {
                let mut lines = self.own_encoders(evaluator, sides, statistics, pass)?;
                if state.step == Step(0) {
                    lines.extend(self.references(evaluator, statistics, pass)?);
                }
                lines
            }
        };

        let seconds = began.elapsed().as_secs_f64();
        for line in &mut lines {
            line.step = state.step;
            line.seconds = seconds;
            // No verdict compares students.
            if line.encoder == EncoderKind::Student && line.method != Method::Linear {
                line.outcomes = None;
            }
        }
        Ok(lines)
    }

    fn grid(&self) -> Option<&LinearHead> {
        self.recipe
            .training
            .linear
            .as_ref()
            .filter(|linear| linear.is_grid())
    }

    /// Tests the only head, or the one of a grid that is best on the validation images, or else on the training images that were kept out.
    fn best_head(
        &self,
        evaluator: &Evaluator,
        side: EncoderKind,
        all: &Logits<'_>,
        pass: Pass<'_>,
    ) -> Results {
        let view = CenterCrop::of(self.recipe);
        let mut choice = None;
        if let Some(grid) = self.grid() {
            let plan = self.recipe.plan(self.train.n_samples());
            let plan = plan.map_err(|error| PassError::Failed(error.into()))?;
            let kept_out = ImageSet::all(self.train).pick(plan.sampler.kept_out());
            let validation = evaluator
                .classes()
                .and_then(|classes| classes.validation.as_ref());
            choice = Some(heads::choose(
                grid,
                all,
                validation.unwrap_or(&kept_out),
                view,
                pass,
            )?);
        }

        let number = choice.as_ref().map_or(0, |choice| choice.head as usize);
        let logits = &|images: &Tensor| all(images).swap_remove(number);
        let mut lines = evaluator.evaluate(&[(side, &Head { view, logits })], pass)?;
        for test in lines.iter_mut().flat_map(|line| &mut line.test) {
            test.choice.clone_from(&choice);
        }
        Ok(lines)
    }

    fn own_encoders(
        &self,
        evaluator: &Evaluator,
        sides: &[EncoderKind],
        statistics: &StatisticsSet,
        pass: Pass<'_>,
    ) -> Results {
        let Self { recipe, state, .. } = *self;
        let has_student = recipe.run.evaluate_student && evaluator.classes().is_some();
        let sides = sides
            .iter()
            .filter(|side| has_student || **side != EncoderKind::Student);
        let mut encoders =
            Vec::from_iter(sides.map(|&side| (side, Encoder::of_state(recipe, state, side, statistics))));

        // Before the first step, student and teacher are usually one network.
        let is_start = state.step == Step(0);
        let twin = match &encoders[..] {
            [(_, one), (_, other)] if is_start && one.is_same(other) => encoders.pop(),
            _ => None,
        };
        if is_start && recipe.calibrates_baseline() {
            for (_, encoder) in &mut encoders {
                encoder.calibrate(self.train, pass)?;
            }
        }

        let candidates = Vec::from_iter(encoders.iter().map(|(side, encoder)| (*side, encoder as _)));
        let mut lines = evaluator.evaluate(&candidates, pass)?;
        if let Some((side, _)) = twin {
            lines.extend(renamed(&lines, side));
        }
        Ok(lines)
    }

    /// Evaluates what else the weights of step 0 give without learning, and then the frozen teacher.
    fn references(&self, evaluator: &Evaluator, statistics: &StatisticsSet, pass: Pass<'_>) -> Results {
        let frozen = self.frozen_teacher(evaluator, pass)?;
        let is_own = self.recipe.origin() == WeightsOrigin::OwnTeacher && !frozen.is_empty();
        let own_teacher = self.teacher.and_then(Teacher::network).filter(|_| is_own);

        let mut lines = Vec::new();
        let views = self.recipe.views_of_statistics();
        if !views.is_empty() {
            let mut weights = Encoder::of_state(self.recipe, self.state, EncoderKind::Calibrated, statistics);
            weights.calibrate_on_views(self.train, views, pass)?;
            lines = evaluator.evaluate(&[(EncoderKind::Calibrated, &weights)], pass)?;
        }

        let mut weights = Encoder::of_state(self.recipe, self.state, EncoderKind::Untouched, statistics);
        for pixels in self.recipe.baseline_sizes() {
            weights.view.pixels = pixels;
            if own_teacher.is_some_and(|network| network.view() == weights.view) {
                lines.extend(renamed(&frozen, EncoderKind::Untouched));
            } else {
                lines.extend(evaluator.evaluate(&[(EncoderKind::Untouched, &weights)], pass)?);
            }
        }
        lines.extend(frozen);
        Ok(lines)
    }

    fn frozen_teacher(&self, evaluator: &Evaluator, pass: Pass<'_>) -> Results {
        let network = self.teacher.and_then(Teacher::network);
        let frozen: Option<Box<dyn Embedder>> = match (self.teacher, evaluator.classes()) {
            (Some(teacher), Some(classes)) => {
                classes.memory.index().note_contents();
                teacher.for_evaluation(&classes.held_out, CenterCrop::of(self.recipe), pass.group)?
            }
            // On masks, the teacher of a self-distillation is among the baselines.
            _ if self.recipe.origin() == WeightsOrigin::OwnTeacher => None,
            _ => network
                .filter(|network| network.encoder().and_then(Encoder::map_shape).is_some())
                .map(|network| Box::new(network) as _),
        };
        let Some(frozen) = frozen else {
            return Ok(Vec::new());
        };

        let mut lines = evaluator.evaluate(&[(EncoderKind::Frozen, &*frozen)], pass)?;
        for line in &mut lines {
            // A file of features does not say at which size they were computed.
            line.pixels = network.and(line.pixels);
        }
        Ok(lines)
    }
}

/// Returns the results of an `encoder` that is the same as the one of `lines`.
fn renamed(lines: &[EvaluationLine], encoder: EncoderKind) -> Vec<EvaluationLine> {
    let rename = |line| EvaluationLine { encoder, ..line };
    lines.iter().cloned().map(rename).collect()
}

#[cfg(test)]
mod tests;
