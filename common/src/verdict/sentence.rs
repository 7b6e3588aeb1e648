//! Puts a comparison into one sentence, with advice that fits the run's recipe.

use super::comparison::{Change, ERRORS_OF_CHANCE, Figure, Finding};
use crate::Recipe;
use crate::evaluation::Method;
use crate::recipe::{EncoderStatistics, automatic};

/// What a run without labels would need. A fifth of these images is held out, and two encoders differ on about 15 %.
pub const LABELS_NEEDED: &str =
    "500 of the images in a folder per class would show a difference of 8 points, and 2,000 one of 4";
/// A smallest measurable difference above this one is worth more labels.
const COARSE: f64 = 0.05;
/// An encoder that costs at most this share of the baseline is worth keeping at equal accuracy.
const CHEAPER: f64 = 0.75;

/// Returns the sentence for a run that has no accuracy.
pub fn without_evaluations(recipe: &Recipe) -> String {
    let cannot = "m2t cannot tell whether the encoder got better";
    if recipe.name == automatic::NAME {
        format!("{cannot}, because it evaluated no labelled images; {LABELS_NEEDED}")
    } else {
        format!("{cannot}: that takes run.evaluate = \"light\" and labels; {LABELS_NEEDED}")
    }
}

/// Returns the sentence for a run that goes on.
pub(super) fn so_far(finding: &Finding, recipe: &Recipe) -> String {
    let sentence = format!("at step {}, {}", finding.result.step, statement(finding, recipe));
    with_caveat(sentence, finding)
}

pub(super) fn with_advice(finding: &Finding, recipe: &Recipe) -> String {
    let sentence = format!("{}; {}", statement(finding, recipe), advice(finding, recipe));
    with_caveat(sentence, finding)
}

fn with_caveat(sentence: String, finding: &Finding) -> String {
    match finding.caveat {
        Some(_) => format!("{sentence}; copies among the held-out images make this comparison unreliable"),
        None => sentence,
    }
}

fn statement(finding: &Finding, recipe: &Recipe) -> String {
    let cannot = "m2t cannot tell whether the encoder got better";
    let Some(baseline) = finding.baselines.first() else {
        return format!("{cannot}, because its start was not evaluated");
    };
    let Some(error) = finding.standard_error else {
        return format!("{cannot}, because its start was evaluated on other images or with other settings");
    };
    let method = match finding.method {
        Method::Knn => "k-NN".to_owned(),
        other => other.to_string(),
    };
    let figures = format!(
        "{method} accuracy {:.1} % against {:.1} %, {:+.1} points at a standard error of {:.1}",
        100.0 * finding.result.top1,
        100.0 * baseline.top1,
        100.0 * (finding.result.top1 - baseline.top1),
        100.0 * error
    );
    let weights = format!("the untouched weights at {} pixels", baseline.pixels);
    let start = if recipe.is_from_weights() {
        &weights
    } else {
        "its random start"
    };
    match finding.change {
        Change::Better => format!("the encoder is better than {start} ({figures})"),
        Change::NotMeasurable => format!("there is no measurable change from {start} ({figures})"),
        Change::Worse if baseline.pixels == finding.result.pixels => {
            format!("the encoder is worse than at the start ({figures})")
        }
        Change::Worse => format!("the encoder is worse: {weights} are better ({figures})"),
        Change::Unknown => format!(
            "{cannot}, because the untouched weights were not evaluated at the size that they were made for"
        ),
    }
}

fn advice(finding: &Finding, recipe: &Recipe) -> String {
    let result = &finding.result;
    match (finding.change, finding.baselines.first()) {
        (Change::Unknown, _) | (_, None) => match finding.missing_size(recipe) {
            Some(pixels) => {
                format!(
                    "give them to m2t import, and compare both with m2t knn, the weights with --pixels {pixels}"
                )
            }
            None => "compare it with m2t knn --side random".to_owned(),
        },
        (Change::Better, _) if recipe.is_from_weights() => format!("use it at {} pixels", result.pixels),
        (Change::Better, _) => {
            "pretrained weights may still be better, which a run with --init shows".to_owned()
        }
        (Change::NotMeasurable, Some(baseline)) => for_no_change(finding, baseline, recipe),
        (Change::Worse, Some(baseline)) => for_worse(result, baseline, recipe),
    }
}

fn for_no_change(finding: &Finding, baseline: &Figure, recipe: &Recipe) -> String {
    let measurable = ERRORS_OF_CHANCE * finding.standard_error.unwrap_or(0.0);
    let cost = finding.result.multiply_adds / baseline.multiply_adds;
    if measurable > COARSE {
        format!(
            "{} held-out images cannot reveal a difference below {:.0} points, so label more",
            finding.n_images,
            100.0 * measurable
        )
    } else if cost <= CHEAPER {
        format!(
            "at {} pixels it needs {:.0} % of their computation, so use it if speed matters",
            finding.result.pixels,
            100.0 * cost
        )
    } else if recipe.is_from_weights() {
        "keep those weights, or begin a run with more --epochs".to_owned()
    } else {
        "begin a run with --init, or with more --epochs".to_owned()
    }
}

fn for_worse(result: &Figure, baseline: &Figure, recipe: &Recipe) -> String {
    if !recipe.is_from_weights() {
        return "from random weights the accuracy often falls first, so begin a run with more --epochs, or with --init"
            .to_owned();
    }
    let warm_start = recipe.training.warm_start;
    let setting = if baseline.pixels != result.pixels {
        format!("pixels={}", baseline.pixels)
    } else if warm_start.encoder_statistics != EncoderStatistics::Batch {
        format!("encoder_lr_share={:.4}", warm_start.encoder_lr_share / 3.0)
    } else if recipe.training.distill.is_some() {
        "encoder_statistics=matched".to_owned()
    } else {
        "encoder_statistics=fixed".to_owned()
    };
    format!("keep the weights that you gave, or begin another run with --set {setting}")
}
