//! The verdict on a distillation that needs no labels: whether it brought the encoder closer to its teacher.
//!
//! That is no claim about accuracy, because an encoder also gets closer to a teacher that is the worse model. And an
//! encoder that begins as its teacher can only move away from it, whether it improves or not.

use serde::{Deserialize, Serialize};

use super::sentence::{LABELS_NEEDED, images_like_masks, prospect, so_far_of, start_name, with_hint};
use super::{Circumstances, Stage};
use crate::Recipe;
use crate::quality::evaluation::{Difference, shown_error};
use crate::quality::{Measures, TEACHER_NEIGHBOURS, TEACHER_NEIGHBOURS_ERROR, teacher_neighbours_at};
use crate::recipe::WeightsOrigin;

const LABELS_DECIDE: &str = "only labels can show whether it is more accurate";
/// A baseline that finds this share of the teacher's neighbours is the teacher, under whatever name it was given.
const SHARE_OF_TEACHER_ITSELF: f64 = 0.9;

/// How many of the frozen teacher's nearest neighbours the encoder finds, among images that it did not train on.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Closeness {
    /// How the result compares with the baseline, for programs.
    pub change: Approach,
    /// The same in words, and at the end of the run what to do.
    pub text: String,
    /// The share that the newest measured state finds, 0 to 1.
    pub result: f64,
    /// The share that the state of step 0 finds at its best size.
    pub baseline: f64,
    /// That size.
    pub baseline_pixels: u32,
    /// Of the difference.
    pub standard_error: f64,
}

/// Which way the encoder has moved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Approach {
    /// Closer to the teacher by more than two standard errors. That does not mean more accurate.
    Closer,
    /// Chance explains the difference.
    NotMeasurable,
    /// Further from the teacher by more than two standard errors.
    Further,
    /// The baseline is the teacher itself, so closeness cannot tell better from worse.
    Unknown,
}

impl Closeness {
    /// Compares the `measures` of a later state with the `initial` ones. Returns `None` unless both have the share.
    pub fn of(
        measures: &Measures,
        initial: &Measures,
        recipe: &Recipe,
        circumstances: Circumstances,
    ) -> Option<Self> {
        let result = *measures.get(TEACHER_NEIGHBOURS)?;

        let mut baseline = *initial.get(TEACHER_NEIGHBOURS)?;
        let mut baseline_pixels = recipe.training.pixels;
        for pixels in recipe.baseline_sizes() {
            let share = *initial.get(&teacher_neighbours_at(pixels))?;
            if share > baseline {
                baseline = share;
                baseline_pixels = pixels;
            }
        }

        let errors = [measures, initial].map(|of| of.get(TEACHER_NEIGHBOURS_ERROR));
        let difference = Difference {
            gain: result - baseline,
            standard_error: errors[0]?.hypot(*errors[1]?),
            chance: None,
            n_draws: 0,
        };

        let is_own_teacher = recipe.origin() == WeightsOrigin::OwnTeacher
            || (recipe.is_from_weights() && baseline >= SHARE_OF_TEACHER_ITSELF);

        let mut closeness = Self {
            change: match difference.is_measurable(1) {
                _ if is_own_teacher => Approach::Unknown,
                true if difference.gain > 0.0 => Approach::Closer,
                true => Approach::Further,
                false => Approach::NotMeasurable,
            },
            text: String::new(),
            result,
            baseline,
            baseline_pixels,
            standard_error: difference.standard_error,
        };

        let mut statement = closeness.statement(recipe).to_vec();
        statement.extend(images_like_masks(recipe));
        closeness.text = match circumstances.stage {
            Stage::Ongoing => so_far_of(&statement),
            Stage::Ended => with_hint(&statement, &closeness.advice(recipe, circumstances)),
        };
        Some(closeness)
    }

    fn statement(&self, recipe: &Recipe) -> [String; 2] {
        let compared = |relation| {
            format!(
                "the encoder is {relation} the teacher than {}",
                start_name(recipe)
            )
        };
        let headline = match self.change {
            Approach::Closer => compared("closer to"),
            Approach::NotMeasurable => compared("not measurably closer to"),
            Approach::Further => compared("further from"),
            Approach::Unknown => {
                "the encoder began as its teacher, so closeness to it cannot tell better from worse"
                    .to_owned()
            }
        };
        let error = shown_error(self.standard_error).map(|error| format!(" (± {error} points)"));
        let images = if recipe.origin() == WeightsOrigin::EarlierRun && recipe.training.kept_out > 0 {
            "images that the earlier run may have trained on,"
        } else {
            "unseen images"
        };

        [
            headline,
            format!(
                "on {images} it finds {:.1} % of the teacher's nearest neighbours, against {:.1} % at {} pixels{}",
                100.0 * self.result,
                100.0 * self.baseline,
                self.baseline_pixels,
                error.unwrap_or_default()
            ),
        ]
    }

    fn advice(&self, recipe: &Recipe, circumstances: Circumstances) -> String {
        let keep = match recipe.is_from_weights() {
            true => format!("keep {}, or start again with", start_name(recipe)),
            false => "start again with --init, or with".to_owned(),
        };

        // The order of the arms matters: a collapse overrides whichever way the encoder has moved.
        match self.change {
            _ if circumstances.is_collapsed => "its features have collapsed, so do not use it".to_owned(),
            Approach::Closer => LABELS_DECIDE.to_owned(),
            Approach::Unknown => format!(
                "{LABELS_NEEDED}; hint: compare the run and {} on them with m2t knn MODEL --data FOLDER --folds 5",
                start_name(recipe)
            ),
            Approach::Further if self.baseline_pixels > recipe.training.pixels => {
                format!("{keep} --set pixels={}", self.baseline_pixels)
            }
            Approach::Further => format!("{keep} a third of lr256"),
            // An encoder can gain accuracy without getting closer to a teacher that is not ahead of it.
            Approach::NotMeasurable => match prospect(recipe, circumstances.last_step) {
                Some(prospect) => format!("{prospect}, so {keep} more epochs"),
                None => LABELS_DECIDE.to_owned(),
            },
        }
    }
}
