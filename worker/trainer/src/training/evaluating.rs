//! Evaluates a state of a run: its encoders or its head, and at step 0 what it is compared with: the pretrained weights
//! at other image sizes, and a frozen teacher.

use std::time::{Duration, Instant};

use m2t_common::Step;
use m2t_common::evaluation::{EncoderKind, Evaluation};
use m2t_common::recipe::Recipe;
use m2t_data::loader::CenterCrop;

use super::{EvaluationError, EvaluationGroup, Evaluator, Score};
use crate::embedding::resnet::{Embedder, FrozenEncoder};
use crate::state::{State, StatisticsSet};
use crate::training::objective::{Candidates, Objective};

/// The outcomes of more images would not fit into a message.
const MOST_OUTCOMES: u64 = 200_000;

/// The scores of one encoder at one size.
struct Scored {
    encoder: EncoderKind,
    pixels: u32,
    scores: Vec<Score>,
}

/// What an evaluation reads of a run.
#[derive(Clone, Copy)]
struct Subject<'a> {
    recipe: &'a Recipe,
    state: &'a State,
    statistics: &'a StatisticsSet,
}

impl Evaluator {
    /// Evaluates a state on all devices of a group. Every device must call this with the same state.
    pub fn evaluate_state(
        &self,
        recipe: &Recipe,
        objective: &dyn Objective,
        state: &State,
        devices: EvaluationGroup<'_>,
    ) -> Result<Vec<Evaluation>, EvaluationError> {
        let statistics = &state.statistics.of_rank_0(recipe.training.world, devices.group)?;
        let began = Instant::now();
        devices.require_same_images(&self.held_out)?;
        let subject = Subject {
            recipe,
            state,
            statistics,
        };
        let all = match objective.candidates(state, statistics) {
            Candidates::Encoders(sides) => {
                let mut all = self.own_encoders(subject, sides, devices)?;
                if state.step == Step(0) {
                    all.extend(self.baselines(subject, devices)?);
                    if let Some(teacher) = objective.frozen_teacher() {
                        all.push(self.with_crop(EncoderKind::Frozen, teacher, teacher.crop, devices)?);
                    }
                }
                all
            }
            Candidates::Classifier(encoder, judge) => vec![Scored {
                encoder,
                pixels: recipe.training.pixels,
                scores: vec![self.evaluate_head(&*judge, devices)?],
            }],
        };
        let duration = began.elapsed();
        let figures = all
            .into_iter()
            .flat_map(|scored| self.figures(scored, state.step, duration));
        Ok(figures.collect())
    }

    fn own_encoders(
        &self,
        subject: Subject<'_>,
        sides: &[EncoderKind],
        devices: EvaluationGroup<'_>,
    ) -> Result<Vec<Scored>, EvaluationError> {
        let is_wanted =
            |side: &EncoderKind| subject.recipe.run.evaluate_student || *side != EncoderKind::Student;
        let sides: Vec<EncoderKind> = sides.iter().copied().filter(is_wanted).collect();
        let mut encoders: Vec<_> = sides.iter().map(|side| subject.encoder(*side)).collect();
        // Before the first step, student and teacher are usually one network.
        if subject.state.step == Step(0) && encoders.windows(2).all(|pair| pair[0].is_same(&pair[1])) {
            encoders.truncate(1);
        }
        let encoders: Vec<&dyn Embedder> = encoders.iter().map(|encoder| encoder as _).collect();
        let scores = self.evaluate_encoders(&encoders, devices)?;
        let scored = sides.into_iter().zip(scores.into_iter().cycle());
        let scored = scored.map(|(encoder, scores)| Scored {
            encoder,
            pixels: subject.recipe.training.pixels,
            scores,
        });
        Ok(scored.collect())
    }

    /// The state of step 0 holds the untouched weights.
    fn baselines(
        &self,
        subject: Subject<'_>,
        devices: EvaluationGroup<'_>,
    ) -> Result<Vec<Scored>, EvaluationError> {
        let weights = subject.encoder(EncoderKind::Untouched);
        let at_size = |pixels| {
            let crop = CenterCrop {
                pixels,
                ..CenterCrop::of(subject.recipe)
            };
            self.with_crop(EncoderKind::Untouched, &weights, crop, devices)
        };
        subject.recipe.baseline_sizes().into_iter().map(at_size).collect()
    }

    /// Evaluates a network that sees the images in its own way.
    fn with_crop(
        &self,
        encoder: EncoderKind,
        network: &dyn Embedder,
        crop: CenterCrop,
        devices: EvaluationGroup<'_>,
    ) -> Result<Scored, EvaluationError> {
        let cropped = Self {
            memory: self.memory.cropped(crop),
            held_out: self.held_out.cropped(crop),
            ..self.clone()
        };
        Ok(Scored {
            encoder,
            pixels: crop.pixels,
            scores: cropped.evaluate_encoders(&[network], devices)?.concat(),
        })
    }

    fn figures(&self, scored: Scored, step: Step, duration: Duration) -> impl Iterator<Item = Evaluation> {
        // No verdict compares students.
        let has_outcomes =
            scored.encoder != EncoderKind::Student && self.held_out.n_images() <= MOST_OUTCOMES;
        scored.scores.into_iter().map(move |score| Evaluation {
            step,
            encoder: scored.encoder,
            method: score.method,
            n_images: score.counts.n_images,
            n_correct: score.counts.n_correct,
            n_correct5: score.counts.n_correct5,
            n_memory: self.memory.n_images(),
            duration,
            context: Some(score.context),
            pixels: Some(scored.pixels),
            outcomes: has_outcomes.then_some(score.outcomes),
        })
    }
}

impl Subject<'_> {
    fn encoder(self, side: EncoderKind) -> FrozenEncoder {
        FrozenEncoder::of(self.recipe, self.state, side, self.statistics)
    }
}
