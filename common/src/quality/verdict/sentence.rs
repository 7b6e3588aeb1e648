//! Puts a comparison into words: a short statement, its figures and caveats, and a hint that fits the run's recipe.
//!
//! These clauses are joined by semicolons, because logs and JSON need one line. [`clauses`] separates them for people.

use std::fmt;

use super::Stage;
use super::comparison::{Change, Figure};
use super::finding::Finding;
use super::weighing::{Doubt, Outset, Weighing};
use crate::quality::evaluation::{EvaluationLine, Method, NOT_MAP};
use crate::recipe::{EncoderStatistics, EvaluationMode, WeightsOrigin, automatic};
use crate::{Recipe, Step, counted};

/// What a run without labels would need. They are cross-validated, and two encoders differ on about 15 %.
pub const LABELS_NEEDED: &str =
    "200 of the images in a folder per class would show a difference of 8 points, and 750 one of 4";
/// Pretrained weights gain too little to measure in fewer steps.
pub const GAINFUL_STEPS: u64 = 150;
/// A smallest measurable difference above this one is worth more labels.
const COARSE: f64 = 0.05;
/// An encoder that costs at most this share of the baseline is worth keeping at equal accuracy.
const CHEAPER: f64 = 0.75;
const CANNOT_TELL: &str = "m2t cannot tell whether the encoder got better";

const SEPARATOR: &str = "; ";

/// Splits the text of a verdict into the lines that show it.
pub fn clauses(text: &str) -> impl Iterator<Item = &str> {
    text.split(SEPARATOR)
}

/// Returns the verdict on a run that has no accuracy.
pub fn without_evaluations(recipe: &Recipe, last_step: Step) -> String {
    let (cause, hint) = if recipe.run.evaluate_masks {
        (
            "no evaluation succeeded",
            "events.jsonl has the cause, and m2t probe evaluates a checkpoint",
        )
    } else if recipe.run.evaluate != EvaluationMode::Off {
        (
            "no evaluation succeeded",
            "events.jsonl has the cause, and m2t knn evaluates a checkpoint",
        )
    } else if recipe.name == automatic::NAME {
        ("it evaluated no labelled images", LABELS_NEEDED)
    } else {
        (
            "run.evaluate is off",
            "with labelled images, m2t eval measures the encoder afterwards",
        )
    };

    let mut clauses = vec![CANNOT_TELL.to_owned(), cause.to_owned()];
    clauses.extend(prospect(recipe, last_step));
    clauses.extend(images_like_masks(recipe));
    with_hint(&clauses, hint)
}

/// Returns the verdict on a run whose last step has this `result` by a `protocol` that did not measure its start.
pub fn without_baseline(recipe: &Recipe, result: &EvaluationLine, protocol: &str) -> String {
    let mut reached = format!(
        "the {} reaches {:.1} % on {} held-out images ({protocol})",
        recipe.result_name(),
        100.0 * result.score(),
        result.n_images
    );
    if let Some(context) = result.context {
        reached += &format!(
            ", where guessing gets {:.1} %",
            100.0 * context.largest_class_share
        );
    }

    let hint = format!(
        "to compare it with {}, set run.evaluate in the next run",
        start_name(recipe)
    );
    with_hint(&[reached], &hint)
}

pub(super) fn images_like_masks(recipe: &Recipe) -> Option<String> {
    let n = recipe.run.images_like_masks;
    (n > 0)
        .then(|| format!("{n} of the training images look like masks, which --annotations would leave out"))
}

pub(super) fn with_hint(clauses: &[String], hint: &str) -> String {
    format!("{}{SEPARATOR}hint: {hint}", clauses.join(SEPARATOR))
}

pub(super) fn so_far_of(clauses: &[String]) -> String {
    format!("so far, {}", clauses.join(SEPARATOR))
}

/// Names what a run began with.
pub fn start_name(recipe: &Recipe) -> &'static str {
    if recipe.origin() == WeightsOrigin::EarlierRun {
        "the earlier run"
    } else if recipe.is_from_weights() {
        "the pretrained weights"
    } else {
        "its random initialisation"
    }
}

/// Whether `n_steps` at the size of `recipe` are expected to end worse than weights that are best at `suited` pixels.
pub fn is_too_small(recipe: &Recipe, suited: u32, n_steps: u64) -> bool {
    // A distillation of the usual length gains even at 64 pixels.
    let is_distilled = recipe.training.distill.is_some() && n_steps >= GAINFUL_STEPS;
    recipe.training.pixels * if is_distilled { 4 } else { 2 } <= suited
}

/// Repeats why a run from pretrained weights that ended at `last_step` was not expected to beat them.
pub(super) fn prospect(recipe: &Recipe, last_step: Step) -> Option<String> {
    let pixels = recipe.training.pixels;
    let weights_pixels = recipe.run.weights_pixels;
    let is_short = weights_pixels > 0 && (1..GAINFUL_STEPS).contains(&last_step.0);
    let is_small = match recipe.training.distill {
        Some(_) => is_too_small(recipe, weights_pixels, last_step.0),
        None => pixels < weights_pixels,
    };

    if is_small {
        Some(format!(
            "it may be worse at {pixels} pixels than the pretrained weights, which are made for {weights_pixels}"
        ))
    } else if is_short {
        Some(format!(
            "expect no gain over {} in {}",
            start_name(recipe),
            counted(last_step.0, "step")
        ))
    } else {
        None
    }
}

/// Returns the verdict on a run that continues.
pub(super) fn so_far(weighing: &Weighing<'_>, recipe: &Recipe) -> String {
    so_far_of(&statement(weighing, recipe))
}

pub(super) fn with_advice(weighing: &Weighing<'_>, recipe: &Recipe) -> String {
    let step = weighing.main.result.step;
    let last_step = weighing.circumstances.last_step;
    let mut clauses = statement(weighing, recipe);
    if step < last_step {
        clauses.push(format!(
            "this is at step {step}, because step {last_step} was not evaluated"
        ));
    }

    with_hint(&clauses, &advice(weighing, recipe))
}

fn statement(weighing: &Weighing<'_>, recipe: &Recipe) -> Vec<String> {
    let mut clauses = outcome(weighing, recipe);

    if let Some(probe) = &weighing.probe
        && let Some(difference) = probe.difference
    {
        let gain = 100.0 * difference.gain;
        match (weighing.main.change, probe.change) {
            (Change::Better, Change::NotMeasurable) => {
                clauses.push(format!(
                    "a linear probe shows no measurable change ({gain:+.1} points)"
                ));
            }
            (Change::NotMeasurable, Change::Better) => {
                clauses.push(format!("a linear probe gains {gain:.1} points"));
            }
            _ => {}
        }
    }

    let end = weighing.main.end;
    if let Some(masks) = &end.segmentation {
        let harm = weighing
            .classes
            .as_ref()
            .filter(|knn| knn.change == Change::Worse);
        clauses.extend(harm.map(|knn| {
            format!(
                "it classifies whole images worse, with {}",
                figures(knn, Stage::Ended)
            )
        }));
        if masks.is_within_data {
            clauses.push(format!(
                "this is on {} of the training data, whose labels the probe has not seen",
                counted(end.n_images, "image")
            ));
        }
        clauses.extend(masks.only_boxes.then(|| NOT_MAP.to_owned()));
        clauses.extend_from_slice(&masks.caveats);
    }
    clauses.extend(images_like_masks(recipe));

    let are_unseen = end.context.is_some_and(|context| context.n_also_trained == 0);
    if recipe.training.kept_out > 0 && recipe.run.evaluates_within_data() && are_unseen {
        let seen = if recipe.origin() == WeightsOrigin::EarlierRun {
            "the earlier run may have"
        } else {
            "it has not"
        };
        clauses.push(format!(
            "this is on {} of the data that {seen} trained on",
            counted(end.n_images, "image")
        ));
    }

    if let n @ 2.. = weighing.circumstances.n_choices {
        clauses.push(format!(
            "this state was picked as the best of {n} on the same images, so its accuracy is optimistic"
        ));
    }

    clauses.extend(weighing.doubts.iter().map(Doubt::to_string));
    clauses
}

/// Returns the main statement, and its figures or its cause.
fn outcome(weighing: &Weighing<'_>, recipe: &Recipe) -> Vec<String> {
    let unknown = |cause: &str| vec![CANNOT_TELL.to_owned(), cause.to_owned()];
    let finding = weighing.leading();
    let Some(baseline) = finding.baselines.first() else {
        return unknown("its start was not evaluated");
    };
    if finding.difference.is_none() {
        return unknown("its start was evaluated on other images or with other settings");
    }

    let stage = weighing.circumstances.stage;
    if weighing.doubts.contains(&Doubt::Classes) {
        return unknown(&figures(&weighing.main, stage));
    }
    if let Some(probe) = weighing.contradiction() {
        return vec![
            "k-NN and probe disagree on whether the encoder got better".to_owned(),
            figures(&weighing.main, stage),
            figures(probe, stage),
        ];
    }

    let start = start_name(recipe);
    // The order of the arms matters: each guarded arm is a special case of the one after it.
    let main = match finding.change {
        Change::Better if weighing.doubts.is_empty() => format!("the encoder is better than {start}"),
        Change::Better => CANNOT_TELL.to_owned(),
        Change::NotMeasurable => format!("no measurable change from {start}"),
        Change::Worse if baseline.pixels == finding.result.pixels => {
            "the encoder is worse than at the start".to_owned()
        }
        Change::Worse => format!("the encoder is worse than {start} at {} pixels", baseline.pixels),
        Change::Unknown => {
            return unknown("the pretrained weights were not evaluated at their native resolution");
        }
    };
    vec![main, figures(finding, stage)]
}

fn figures(finding: &Finding<'_>, stage: Stage) -> String {
    let method = finding.end.method.figure_name();
    let baseline = finding.baselines.first().map_or(0.0, Figure::score);
    let mut text = format!(
        "{method} {:.1} % against {:.1} %",
        100.0 * finding.result.score(),
        100.0 * baseline
    );

    text.extend(finding.difference.map(|difference| format!(" ({difference})")));
    if stage == Stage::Ongoing {
        text += &format!(" at step {}", finding.result.step);
    }
    text
}

impl fmt::Display for Outset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [teacher, baseline] = [self.teacher, self.baseline].map(|figure| 100.0 * figure.score());
        let pixels = self.baseline.pixels;
        let figures = format!("k-NN accuracy {teacher:.1} % against {baseline:.1} % at {pixels} pixels");

        if self.is_teacher_ahead() {
            write!(
                f,
                "the frozen teacher is ahead of the pretrained weights ({figures})"
            )
        } else {
            write!(
                f,
                "the frozen teacher is not more accurate than the pretrained weights ({figures}), so try another teacher"
            )
        }
    }
}

fn advice(weighing: &Weighing<'_>, recipe: &Recipe) -> String {
    let finding = weighing.leading();
    let result = &finding.result;
    let weak_teacher = weighing.outset.filter(|outset| !outset.is_teacher_ahead());
    let has = |doubt| weighing.doubts.contains(&doubt);
    let is_of_masks = finding.end.method == Method::Segmentation;

    // The arms overlap, so their order matters. Doubtful classes come first, then a contradiction between k-NN and probe, and then a
    // comparison that could not be made. A gain is recommended only once no doubt applies. Without a gain, too few
    // labels (if the change is not measurable) and then a weak teacher come before any advice on the recipe.
    match (finding.change, finding.baselines.first(), weak_teacher) {
        _ if has(Doubt::Classes) => {
            "put some images into a folder per class, and compare with m2t knn".to_owned()
        }
        _ if weighing.contradiction().is_some() && weighing.main.change == Change::Better => {
            "use it to search by similarity, but not for a classifier".to_owned()
        }
        _ if weighing.contradiction().is_some() => {
            "use it for a classifier, but not to search by similarity".to_owned()
        }
        (Change::Unknown, ..) if is_of_masks => {
            "compare it with another encoder by m2t probe --masks --against".to_owned()
        }
        (Change::Unknown, ..) | (_, None, _) => match finding.missing_size(recipe) {
            Some(pixels) => {
                format!("evaluate this run with m2t knn, and the weights with m2t knn --pixels {pixels}")
            }
            None if recipe.is_from_weights() => {
                "run m2t knn on this run and on the weights that it began with, and compare".to_owned()
            }
            None => "compare it with m2t knn --side random".to_owned(),
        },
        (Change::Better, ..) if has(Doubt::Collapsed) => "do not use it".to_owned(),
        (Change::Better, ..) if has(Doubt::Unmoved) => {
            "train the encoder, or at a higher learning rate".to_owned()
        }
        (Change::Better, ..) if has(Doubt::Copies) || has(Doubt::TrainedOn) => {
            let command = if is_of_masks { "probe" } else { "knn" };
            format!("compare both with m2t {command} --val on new images")
        }
        (Change::Better, ..) if !weighing.doubts.is_empty() => {
            "label more images of the rare classes".to_owned()
        }
        (Change::Better, ..) if recipe.is_from_weights() => format!("use it at {} pixels", result.pixels),
        (Change::Better, ..) => {
            "pretrained weights may still be better, which a run with --init shows".to_owned()
        }
        (Change::NotMeasurable, ..) if finding.resolution() > COARSE => {
            let teacher = weak_teacher.filter(|outset| outset.teacher.score() < outset.baseline.score());
            too_few(finding)
                + &teacher.map_or_else(String::new, |outset| format!("{SEPARATOR}hint: {outset}"))
        }
        (Change::NotMeasurable | Change::Worse, _, Some(outset)) => outset.to_string(),
        (Change::NotMeasurable, ..) if has(Doubt::Collapsed) => "do not use it".to_owned(),
        (Change::NotMeasurable, Some(baseline), None) => for_no_change(result, baseline, recipe),
        (Change::Worse, ..)
            if !recipe.is_from_weights() && weighing.circumstances.stage == Stage::Ongoing =>
        {
            "from random weights the accuracy often falls first, so let the run continue".to_owned()
        }
        (Change::Worse, Some(baseline), None) => for_worse(result, baseline, recipe),
    }
}

fn too_few(finding: &Finding<'_>) -> String {
    let images = match finding.difference.map(|difference| difference.n_draws) {
        Some(n) if n < finding.end.n_images => {
            format!("{} held-out images in {n} folders", finding.end.n_images)
        }
        _ => format!("{} held-out images", finding.end.n_images),
    };

    match 100.0 * finding.resolution() {
        100.0.. => format!("{images} cannot reveal any difference, so label more"),
        points => format!("{images} cannot reveal a difference below {points:.0} points, so label more"),
    }
}

fn for_no_change(result: &Figure, baseline: &Figure, recipe: &Recipe) -> String {
    let cost = result.multiply_adds / baseline.multiply_adds;
    if cost <= CHEAPER {
        format!(
            "at {} pixels it needs {:.0} % of their computation, so use it if speed matters",
            result.pixels,
            100.0 * cost
        )
    } else if recipe.is_from_weights() {
        format!("keep {}, or train for more epochs", start_name(recipe))
    } else {
        "start from pretrained weights with --init, or train for more epochs".to_owned()
    }
}

fn for_worse(result: &Figure, baseline: &Figure, recipe: &Recipe) -> String {
    if !recipe.is_from_weights() {
        return "from random weights the accuracy often falls first, so start a run with more epochs, or with --init"
            .to_owned();
    }

    let warm_start = recipe.training.warm_start;
    let setting = if baseline.pixels != result.pixels {
        format!("pixels={}", baseline.pixels)
    } else if warm_start.encoder_statistics != EncoderStatistics::Batch
        || recipe.origin() == WeightsOrigin::EarlierRun
        || !recipe.model.has_batch_norm()
    {
        format!("encoder_lr_share={:.4}", warm_start.encoder_lr_share / 3.0)
    } else if recipe.training.distill.is_some() {
        "encoder_statistics=matched".to_owned()
    } else {
        "encoder_statistics=fixed".to_owned()
    };

    format!("keep {}, or start again with --set {setting}", start_name(recipe))
}
