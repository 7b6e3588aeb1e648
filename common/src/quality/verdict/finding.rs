//! A result against the best baseline by one method, and whether chance explains the difference.

use itertools::Itertools;

use super::comparison::{Change, Figure};
use crate::quality::evaluation::{Difference, EvaluationLine, Method};
use crate::recipe::{EncoderKind, USUAL_PIXELS, WeightsOrigin};
use crate::{Recipe, Step};

/// A comparison by one method, before it is put into words.
pub(super) struct Finding<'a> {
    pub(super) change: Change,
    /// The newest evaluation.
    pub(super) end: &'a EvaluationLine,
    pub(super) result: Figure,
    /// The best at each size, the most accurate first.
    pub(super) baselines: Vec<Figure>,
    /// To the best baseline; `None` if the two were not evaluated alike.
    pub(super) difference: Option<Difference>,
}

impl<'a> Finding<'a> {
    /// Returns `None` unless the teacher was evaluated by `method` after step 0. The result is the best of `n_choices`.
    pub(super) fn of(
        evaluations: impl Iterator<Item = &'a EvaluationLine>,
        method: Method,
        recipe: &Recipe,
        n_choices: usize,
    ) -> Option<Self> {
        let own = Vec::from_iter(evaluations.filter(|line| line.method == method));
        let later = own
            .iter()
            .filter(|line| line.encoder == EncoderKind::Teacher && line.step > Step(0));
        let end = *later.max_by_key(|line| line.step)?;
        let starts = starts(own.iter().copied(), recipe);

        let mut finding = Self {
            change: Change::Unknown,
            end,
            result: Figure::of(end, recipe),
            baselines: starts
                .iter()
                .map(|line| Figure::of(line, recipe))
                .unique_by(|figure| figure.pixels)
                .collect(),
            difference: starts.first().and_then(|best| end.difference_from(best)),
        };

        if let Some(difference) = finding.difference {
            // The best of several figures is high by chance, too. The probe is a second try besides k-NN.
            let n_methods = if method == Method::Probe { 2 } else { 1 };
            let is_measurable = |n_tries: usize| difference.is_measurable(n_methods * n_tries);
            finding.change = if difference.gain < 0.0 && is_measurable(starts.len()) {
                Change::Worse
            } else if finding.missing_size(recipe).is_some() {
                Change::Unknown
            } else if difference.gain > 0.0 && is_measurable(n_choices) {
                Change::Better
            } else {
                Change::NotMeasurable
            };
        }

        Some(finding)
    }

    /// Returns the smallest difference that these images can reveal.
    pub(super) fn resolution(&self) -> f64 {
        self.difference
            .map_or(0.0, |difference| self.end.resolution(difference))
    }

    /// Returns the size that the pretrained weights were made for, if they were not evaluated at it. A run may not have
    /// recorded it.
    pub(super) fn missing_size(&self, recipe: &Recipe) -> Option<u32> {
        let wanted = match recipe.run.weights_pixels {
            0 if recipe.is_from_weights() => USUAL_PIXELS.max(recipe.training.pixels),
            0 => return None,
            stated => stated,
        };

        let is_evaluated = self.baselines.iter().any(|figure| figure.pixels == wanted);
        (!is_evaluated).then_some(wanted)
    }
}

/// Returns the evaluations of the state of step 0, the most accurate first. Of equally accurate sizes, the cheaper one is
/// the better. The teacher of a self-distillation is that state too, and may do better with its own framing.
pub(super) fn starts<'a>(
    lines: impl Iterator<Item = &'a EvaluationLine>,
    recipe: &Recipe,
) -> Vec<&'a EvaluationLine> {
    let is_start = |line: &&EvaluationLine| {
        let is_own_teacher =
            recipe.origin() == WeightsOrigin::OwnTeacher && line.encoder == EncoderKind::Frozen;
        line.step == Step(0)
            && (is_own_teacher
                || matches!(
                    line.encoder,
                    EncoderKind::Teacher | EncoderKind::Untouched | EncoderKind::Calibrated
                ))
    };
    let mut starts = Vec::from_iter(lines.filter(is_start));

    starts.sort_by(|one, other| {
        other
            .score()
            .total_cmp(&one.score())
            .then(one.pixels.cmp(&other.pixels))
    });

    let mut sizes = std::collections::BTreeSet::new();
    starts.retain(|line| recipe.origin() != WeightsOrigin::OwnTeacher || sizes.insert(line.pixels));
    starts
}
