//! Whether a run was worth it: its result against the best that the user has without it.
//!
//! That is the state of step 0. Pretrained weights count at the best of the sizes at which the run evaluated them,
//! because the run's own size may be one at which they are poor.

use derive_more::Display;
use serde::{Deserialize, Serialize};

use crate::evaluation::{EncoderKind, EvaluationLine, Method};
use crate::recipe::USUAL_PIXELS;
use crate::{Recipe, Step};

/// A difference of at most so many standard errors is no measurable change.
pub(super) const ERRORS_OF_CHANCE: f64 = 2.0;

/// The teacher's k-NN accuracy beside that of the state with which the run began.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Comparison {
    /// How the result compares with the best baseline, for programs.
    pub change: Change,
    /// The same in one sentence, and at the end of the run what to do.
    pub text: String,
    /// The newest evaluated state.
    pub result: Figure,
    /// The state of step 0 at each evaluated size, the most accurate first.
    pub baselines: Vec<Figure>,
    /// Paired standard error of the difference between result and best baseline, 0 to 1; absent if they cannot be compared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standard_error: Option<f64>,
    /// The frozen teacher of a distillation, on the same images.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub teacher: Option<Figure>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// More accurate by more than two standard errors.
    Better,
    /// Within two standard errors.
    NotMeasurable,
    /// Less accurate by more than two standard errors.
    Worse,
    /// The evaluations cannot tell; the sentence says why.
    Unknown,
}

/// An encoder's accuracy and cost at one image size.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, Display)]
#[display("{:.1} % {}", 100.0 * top1, self.size_and_cost())]
pub struct Figure {
    /// Step of the state.
    pub step: Step,
    /// Top-1 accuracy, 0 to 1.
    pub top1: f64,
    /// Side of the images.
    pub pixels: u32,
    /// Multiply-adds to embed one image; 0 for a teacher that is a file of features, whose size is unknown too.
    pub multiply_adds: f64,
}

/// A comparison by one method, before it is put into words.
pub(super) struct Finding {
    pub(super) method: Method,
    pub(super) change: Change,
    pub(super) result: Figure,
    /// The most accurate first.
    pub(super) baselines: Vec<Figure>,
    pub(super) standard_error: Option<f64>,
    pub(super) n_images: u64,
    /// Why the accuracies are too high.
    pub(super) caveat: Option<String>,
}

impl Comparison {
    /// Returns result, baselines and frozen teacher as rows of a table: a name and a text.
    pub fn rows(&self) -> Vec<(&'static str, String)> {
        let mut rows = vec![("result", self.result.to_string())];
        if let Some((best, others)) = self.baselines.split_first() {
            let other = |figure: &Figure| format!("; {:.1} % at {}", 100.0 * figure.top1, figure.pixels);
            let others: String = others.iter().map(other).collect();
            rows.push(("baseline", format!("{best}{others}")));
        }
        rows.extend(self.teacher.map(|teacher| ("teacher", teacher.to_string())));
        rows
    }
}

impl Finding {
    /// Returns `None` unless the teacher was evaluated by `method` after step 0.
    pub(super) fn of<'a>(
        evaluations: impl Iterator<Item = &'a EvaluationLine>,
        method: Method,
        recipe: &Recipe,
    ) -> Option<Self> {
        let counts = |line: &&EvaluationLine| {
            line.method == method && matches!(line.encoder, EncoderKind::Teacher | EncoderKind::Untouched)
        };
        let (mut starts, later): (Vec<_>, Vec<_>) =
            evaluations.filter(counts).partition(|line| line.step == Step(0));
        let end = later.into_iter().max_by_key(|line| line.step)?;
        // Of equally accurate sizes, the cheaper one is the better.
        starts.sort_by(|one, other| {
            other
                .top1
                .total_cmp(&one.top1)
                .then(one.pixels.cmp(&other.pixels))
        });
        let mut finding = Self {
            method,
            change: Change::Unknown,
            result: Figure::of(end, recipe),
            baselines: starts.iter().map(|line| Figure::of(line, recipe)).collect(),
            standard_error: starts.first().and_then(|best| error_of_difference(end, best)),
            n_images: end.n_images,
            caveat: end.context.and_then(|context| context.warning(end.n_images)),
        };
        if let (Some(difference), Some(error)) = (finding.difference(), finding.standard_error) {
            finding.change = if difference < -ERRORS_OF_CHANCE * error {
                Change::Worse
            } else if finding.missing_size(recipe).is_some() {
                Change::Unknown
            } else if difference > ERRORS_OF_CHANCE * error {
                Change::Better
            } else {
                Change::NotMeasurable
            };
        }
        Some(finding)
    }

    pub(super) fn difference(&self) -> Option<f64> {
        Some(self.result.top1 - self.baselines.first()?.top1)
    }

    /// Returns the size that the pretrained weights were made for, if they were not evaluated at it. Runs of earlier
    /// releases do not know it.
    pub(super) fn missing_size(&self, recipe: &Recipe) -> Option<u32> {
        let wanted = match recipe.run.weights_pixels {
            0 if recipe.is_from_weights() => USUAL_PIXELS.max(recipe.training.pixels),
            0 => return None,
            stated => stated,
        };
        let is_evaluated = self.baselines.iter().any(|figure| figure.pixels == wanted);
        (!is_evaluated).then_some(wanted)
    }

    pub(super) fn with_text(self, text: String, teacher: Option<Figure>) -> Comparison {
        Comparison {
            teacher,
            change: self.change,
            text,
            result: self.result,
            baselines: self.baselines,
            standard_error: self.standard_error,
        }
    }
}

impl Figure {
    fn size_and_cost(&self) -> String {
        if self.multiply_adds <= 0.0 {
            return "by its file of features".to_owned();
        }
        format!(
            "at {} pixels, {} multiply-adds an image",
            self.pixels,
            with_prefix(self.multiply_adds)
        )
    }

    pub(super) fn of(line: &EvaluationLine, recipe: &Recipe) -> Self {
        let pixels = line.pixels.unwrap_or(recipe.training.pixels);
        Self {
            step: line.step,
            top1: line.top1,
            pixels,
            multiply_adds: match line.encoder {
                EncoderKind::Frozen => recipe.run.distill_multiply_adds,
                _ => recipe.model.multiply_adds(pixels),
            },
        }
    }
}

/// Returns `None` if the two were not evaluated alike. Lines of earlier releases lack the outcomes, and get the larger
/// error of independent samples.
fn error_of_difference(one: &EvaluationLine, other: &EvaluationLine) -> Option<f64> {
    let setting = |line: &EvaluationLine| (line.n_images, line.n_memory, line.settings);
    if setting(one) != setting(other) {
        return None;
    }
    let (Some(own), Some(others)) = (&one.outcomes, &other.outcomes) else {
        let variance = |line: &EvaluationLine| line.top1 * (1.0 - line.top1) / line.n_images.max(1) as f64;
        return Some((variance(one) + variance(other)).sqrt());
    };
    if own.images != others.images {
        return None;
    }
    own.paired_error(others, one.n_images)
}

fn with_prefix(number: f64) -> String {
    if number >= 1e9 {
        format!("{:.1} G", number / 1e9)
    } else if number >= 1e7 {
        format!("{:.0} M", number / 1e6)
    } else {
        format!("{:.1} M", number / 1e6)
    }
}
