//! Whether a run was worth it: its result against the best that the user has without it.
//!
//! That is the state of step 0. Pretrained weights count at the best of the sizes at which the run evaluated them,
//! because the run's own size may be one at which they are poor.

use derive_more::Display;
use serde::{Deserialize, Serialize};

use crate::quality::evaluation::{EvaluationLine, Method};
use crate::recipe::{EncoderKind, WeightsOrigin};
use crate::{Recipe, Step};

/// The teacher's k-NN accuracy or mIoU beside that of the state with which the run began.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Comparison {
    /// How the result compares with the best baseline, for programs.
    pub change: Change,
    /// The same in words, and at the end of the run what to do.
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
    /// More accurate by k-NN or mIoU than chance explains, and nothing speaks against it.
    Better,
    /// Chance explains the difference.
    NotMeasurable,
    /// Less accurate than chance explains, by k-NN, probe or mIoU.
    Worse,
    /// The evaluations cannot tell; the text says why.
    Unknown,
}

/// An encoder's accuracy or mIoU, and its cost, at one image size.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, Display)]
#[display("{:.1} % {}", 100.0 * self.score(), self.size_and_cost())]
pub struct Figure {
    /// Step of the state.
    pub step: Step,
    /// Top-1 accuracy, 0 to 1; in every `comparison`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub top1: Option<f64>,
    /// Mean intersection over union, 0 to 1; in every `miou_comparison`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub miou: Option<f64>,
    /// Side of the images.
    pub pixels: u32,
    /// Multiply-adds to embed one image; 0 for a teacher that is a file of features, whose size is unknown too.
    pub multiply_adds: f64,
}

impl Comparison {
    pub fn method(&self) -> Method {
        self.result.miou.map_or(Method::Knn, |_| Method::Segmentation)
    }

    /// Returns result, baselines and frozen teacher as rows of a table: a name and a text.
    pub fn rows(&self) -> Vec<(&'static str, String)> {
        let mut rows = vec![("result", self.result.to_string())];
        if let Some((best, others)) = self.baselines.split_first() {
            let other = |figure: &Figure| format!("; {:.1} % at {}", 100.0 * figure.score(), figure.pixels);
            let others: String = others.iter().map(other).collect();
            rows.push(("baseline", format!("{best}{others}")));
        }
        rows.extend(self.teacher.map(|teacher| ("teacher", teacher.to_string())));
        rows
    }
}

impl Figure {
    pub fn score(&self) -> f64 {
        self.miou.or(self.top1).unwrap_or(0.0)
    }

    fn size_and_cost(&self) -> String {
        if self.multiply_adds <= 0.0 {
            return "by its file of features".to_owned();
        }
        format!(
            "at {} pixels, {} MACs per image",
            self.pixels,
            with_prefix(self.multiply_adds)
        )
    }

    pub(super) fn of(line: &EvaluationLine, recipe: &Recipe) -> Self {
        let pixels = line.pixels.unwrap_or(recipe.training.pixels);
        let miou = line.segmentation.as_ref().map(|masks| masks.miou);
        Self {
            step: line.step,
            top1: miou.is_none().then_some(line.top1),
            miou,
            pixels,
            multiply_adds: match line.encoder {
                EncoderKind::Frozen if recipe.origin() != WeightsOrigin::OwnTeacher => {
                    recipe.inputs.teacher_multiply_adds
                }
                _ => recipe.model.multiply_adds(pixels),
            },
        }
    }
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
