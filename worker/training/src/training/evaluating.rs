//! Evaluates a state of a run: its encoders or its head, and at step 0 what it is compared with: the pretrained weights
//! at other image sizes, and a frozen teacher.

use std::time::{Duration, Instant};

use m2t_common::Step;
use m2t_common::quality::evaluation::{Evaluation, Method};
use m2t_common::recipe::{EncoderKind, Recipe, WeightsOrigin};
use m2t_data::Index;
use m2t_data::loader::CenterCrop;
use m2t_encoder::embedding::teacher::Teacher;
use m2t_encoder::embedding::{Embedder, Encoder, ImageSet, Pass, PassError};
use m2t_encoder::evaluation::masks::MaskEvaluator;
use m2t_encoder::evaluation::{Evaluator, Score, heads};
use m2t_encoder::state::{State, StatisticsSet};

use super::objective::{Candidates, Logits, Objective};

/// The scores of one encoder at one size.
struct Scored {
    encoder: EncoderKind,
    /// `None` for a file of features.
    pixels: Option<u32>,
    scores: Vec<Score>,
}

/// What an evaluation reads of a run.
#[derive(Clone, Copy)]
pub struct StateEvaluation<'a> {
    pub evaluator: &'a Evaluator,
    pub recipe: &'a Recipe,
    pub objective: &'a dyn Objective,
    pub teacher: Option<&'a Teacher>,
    pub state: &'a State,
    /// The training images.
    pub train: &'a Index,
}

/// What an evaluation on masks reads of a run. No verdict compares students, so it leaves them out.
pub struct MaskEvaluation<'a> {
    pub evaluator: &'a anyhow::Result<MaskEvaluator>,
    pub recipe: &'a Recipe,
    pub teacher: Option<&'a Teacher>,
    pub state: &'a State,
    /// The training images.
    pub train: &'a Index,
}

impl MaskEvaluation<'_> {
    /// Returns the most passes over images that [`Self::run`] makes.
    pub fn n_passes(&self) -> u64 {
        if self.state.step > Step(0) {
            return 2;
        }
        let n_encoders = 1 + self.recipe.baseline_sizes().len() as u64 + u64::from(self.teacher.is_some());
        2 * n_encoders + u64::from(self.recipe.calibrates_baseline())
    }

    /// Evaluates the state on all devices of a group. Every device must call this with the same state.
    pub fn run(&self, pass: Pass<'_>) -> Result<Vec<Evaluation>, PassError> {
        let Self { recipe, state, .. } = *self;
        let statistics = &state.statistics.of_rank_0(recipe.training.world, pass.group)?;
        let mut own = Encoder::of_state(recipe, state, EncoderKind::Teacher, statistics);
        if state.step == Step(0) && recipe.calibrates_baseline() {
            own.calibrate(self.train, pass)?;
        }

        let mut all = vec![self.figure(EncoderKind::Teacher, &own, pass)?];
        if state.step > Step(0) {
            return Ok(all);
        }

        let mut weights = Encoder::of_state(recipe, state, EncoderKind::Untouched, statistics);
        for pixels in recipe.baseline_sizes() {
            weights.view.pixels = pixels;
            all.push(self.figure(EncoderKind::Untouched, &weights, pass)?);
        }

        // The teacher of a self-distillation is among the baselines.
        let network = self
            .teacher
            .and_then(Teacher::network)
            .filter(|_| recipe.origin() != WeightsOrigin::OwnTeacher);
        let frozen = network.as_ref().and_then(Embedder::encoder);
        if let Some(frozen) = frozen.filter(|frozen| frozen.map_shape().is_some()) {
            all.push(self.figure(EncoderKind::Frozen, frozen, pass)?);
        }
        Ok(all)
    }

    fn figure(&self, kind: EncoderKind, encoder: &Encoder, pass: Pass<'_>) -> Result<Evaluation, PassError> {
        let began = Instant::now();
        let score = MaskEvaluator::agreed(self.evaluator, pass.group)?.evaluate(encoder, pass, |_, _| {})?;
        Ok(score.to_evaluation(self.state.step, kind, encoder.view.pixels, began.elapsed()))
    }
}

impl StateEvaluation<'_> {
    /// Evaluates the state on all devices of a group. Every device must call this with the same state.
    pub fn run(&self, pass: Pass<'_>) -> Result<Vec<Evaluation>, PassError> {
        let Self {
            evaluator,
            recipe,
            state,
            ..
        } = *self;
        let statistics = &state.statistics.of_rank_0(recipe.training.world, pass.group)?;

        let began = Instant::now();
        evaluator.require_same_images(pass.group)?;
        let all = match self.objective.candidates(state, statistics) {
            Candidates::Encoders(sides) => {
                let mut all = self.own_encoders(sides, statistics, pass)?;
                if state.step == Step(0) {
                    let frozen = self.frozen_teacher(pass)?;
                    all.extend(self.baselines(statistics, frozen.as_ref(), pass)?);
                    all.extend(frozen);
                }
                all
            }
            Candidates::Classifiers(encoder, logits) => vec![Scored {
                encoder,
                pixels: Some(recipe.training.pixels),
                scores: self.best_head(&*logits, pass)?,
            }],
        };

        let duration = began.elapsed();
        Ok(all
            .into_iter()
            .flat_map(|scored| self.figures(scored, duration))
            .collect())
    }

    /// Tests the only head, or the one of a grid that is best on the training images that were kept out.
    fn best_head(&self, logits: &Logits<'_>, pass: Pass<'_>) -> Result<Vec<Score>, PassError> {
        let view = CenterCrop::of(self.recipe);
        let mut choice = None;
        if let Some(grid) = self
            .recipe
            .training
            .linear
            .as_ref()
            .filter(|linear| linear.is_grid())
        {
            let plan = self
                .recipe
                .plan(self.train.n_samples())
                .map_err(|error| PassError::Failed(error.into()))?;
            let kept_out = ImageSet::all(self.train).pick(plan.sampler.kept_out());
            choice = Some(heads::choose(grid, logits, &kept_out, view, pass)?);
        }

        let number = choice.as_ref().map_or(0, |choice| choice.head as usize);
        let mut scores =
            self.evaluator
                .test_head(&|images| logits(images).swap_remove(number), view, pass)?;
        for test in scores.iter_mut().flat_map(|score| &mut score.test) {
            test.choice.clone_from(&choice);
        }
        Ok(scores)
    }

    fn own_encoders(
        &self,
        sides: &[EncoderKind],
        statistics: &StatisticsSet,
        pass: Pass<'_>,
    ) -> Result<Vec<Scored>, PassError> {
        let is_wanted =
            |side: &EncoderKind| self.recipe.run.evaluate_student || *side != EncoderKind::Student;
        let sides: Vec<EncoderKind> = sides.iter().copied().filter(is_wanted).collect();
        let mut encoders = Vec::from_iter(
            sides
                .iter()
                .map(|side| Encoder::of_state(self.recipe, self.state, *side, statistics)),
        );

        // Before the first step, student and teacher are usually one network.
        if self.state.step == Step(0) && encoders.windows(2).all(|pair| pair[0].is_same(&pair[1])) {
            encoders.truncate(1);
        }

        if self.state.step == Step(0) && self.recipe.calibrates_baseline() {
            for encoder in &mut encoders {
                encoder.calibrate(self.train, pass)?;
            }
        }

        let encoders: Vec<&dyn Embedder> = encoders.iter().map(|encoder| encoder as _).collect();
        let scores = self.evaluator.evaluate(&encoders, pass)?;

        let pixels = Some(self.recipe.training.pixels);
        let scored = sides.into_iter().zip(scores.into_iter().cycle());
        Ok(scored
            .map(|(encoder, scores)| Scored {
                encoder,
                pixels,
                scores,
            })
            .collect())
    }

    /// The state of step 0 holds the untouched weights.
    fn baselines(
        &self,
        statistics: &StatisticsSet,
        frozen: Option<&Scored>,
        pass: Pass<'_>,
    ) -> Result<Vec<Scored>, PassError> {
        let encoder = EncoderKind::Untouched;
        let mut weights = Encoder::of_state(self.recipe, self.state, encoder, statistics);

        let mut all = Vec::new();
        for pixels in self.recipe.baseline_sizes() {
            weights.view.pixels = pixels;
            let network = self.teacher.and_then(|teacher| teacher.network());
            let is_teacher = self.recipe.origin() == WeightsOrigin::OwnTeacher
                && network.is_some_and(|network| network.view() == weights.view);
            let scores = match frozen {
                Some(frozen) if is_teacher => frozen.scores.clone(),
                _ => self.evaluator.evaluate(&[&weights], pass)?.concat(),
            };
            all.push(Scored {
                encoder,
                pixels: Some(pixels),
                scores,
            });
        }
        Ok(all)
    }

    fn frozen_teacher(&self, pass: Pass<'_>) -> Result<Option<Scored>, PassError> {
        let Some(teacher) = self.teacher else {
            return Ok(None);
        };

        self.evaluator.memory.index().note_contents();
        let view = CenterCrop::of(self.recipe);
        let Some(judged) = teacher.for_evaluation(&self.evaluator.held_out, view, pass.group)? else {
            return Ok(None);
        };

        Ok(Some(Scored {
            encoder: EncoderKind::Frozen,
            pixels: teacher.network().map(|_| judged.view().pixels),
            scores: self.evaluator.evaluate(&[&*judged], pass)?.concat(),
        }))
    }

    fn figures(&self, scored: Scored, duration: Duration) -> impl Iterator<Item = Evaluation> {
        scored.scores.into_iter().map(move |score| {
            let mut evaluation =
                score.into_evaluation(self.state.step, scored.encoder, scored.pixels, duration);
            // No verdict compares students.
            if scored.encoder == EncoderKind::Student && evaluation.method != Method::Linear {
                evaluation.outcomes = None;
            }
            evaluation
        })
    }
}

#[cfg(test)]
mod tests;
