//! How often the verdict without labels says what the one with labels does.

use std::path::Path;

use anyhow::{Context, Result};
use m2t_common::quality::verdict::{Approach, Change};
use m2t_run_files::quality::Ending;
use testbed::measurement::{Measurement, rounded};

/// Prints both verdicts on a finished run, and returns whether they agree.
pub(super) fn print(case: &str, data: &str, run: &Path) -> Result<bool> {
    let ending = Ending::read(run, "")?;
    let (labelled, closeness) = ending
        .judgement
        .comparison
        .zip(ending.judgement.closeness)
        .context("a run lacks a verdict")?;
    let baseline = labelled.baselines.first().context("a run has no baseline")?;
    let agree = matches!(
        (labelled.change, closeness.change),
        (Change::Better, Approach::Closer)
            | (Change::NotMeasurable, Approach::NotMeasurable)
            | (Change::Worse, Approach::Further)
    );
    let line = Measurement::new(
        "distill",
        &format!("verdicts: {case}"),
        "% of neighbours",
        &[100.0 * closeness.result],
    )
    .with("data", data)
    .with("untouched", rounded(100.0 * closeness.baseline))
    .with("standard_error", rounded(100.0 * closeness.standard_error))
    .with(
        "accuracy_gain",
        rounded(100.0 * (labelled.result.score() - baseline.score())),
    )
    .with("with_labels", serde_json::json!(labelled.change))
    .with("without_labels", serde_json::json!(closeness.change))
    .with("agree", agree);
    println!("{line}");
    Ok(agree)
}
