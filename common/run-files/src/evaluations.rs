//! `evaluations.jsonl`: one line per evaluation of an encoder, during the run or after it.

use std::io;
use std::path::Path;

use m2t_common::counted;
use m2t_common::quality::evaluation::{EvaluationLine, Method};

use super::Warnings;
use super::jsonl::JsonlReader;

pub const EVALUATIONS: &str = "evaluations.jsonl";

/// Reads a run's evaluations, sorted by step. Of two with the same step and kind, the later one counts. A missing
/// file means that there are none. Leaves out the further figures of a linear head, which [`crate::results`] has.
pub fn evaluations(folder: &Path, warnings: &mut Warnings) -> io::Result<Vec<EvaluationLine>> {
    let mut lines = all_evaluations(folder, warnings)?;
    lines.retain(|line| !line.is_further());
    Ok(lines)
}

pub(crate) fn all_evaluations(folder: &Path, warnings: &mut Warnings) -> io::Result<Vec<EvaluationLine>> {
    let Some(mut lines) = JsonlReader::<EvaluationLine>::open(&folder.join(EVALUATIONS))? else {
        return Ok(Vec::new());
    };

    let mut all: Vec<EvaluationLine> = Vec::new();
    let mut n_impossible = 0;
    while let Some(line) = lines.read()? {
        if (0.0..=1.0).contains(&line.score()) {
            all.retain(|other| other.step != line.step || !other.measures_the_same(&line));
            all.push(line);
        } else {
            n_impossible += 1;
        }
    }

    if n_impossible > 0 {
        warnings.add(format_args!(
            "{EVALUATIONS}: {} skipped, because the top-1 accuracy is not between 0 and 1.",
            counted(n_impossible, "evaluation")
        ));
    }
    warnings.add_line_stats(EVALUATIONS, &lines.stats);

    all.sort_by_key(|evaluation| evaluation.step);
    Ok(all)
}

/// Names method and encoder, such as "kNN, teacher". Only evaluations of one kind are comparable.
pub fn kind(evaluation: &EvaluationLine) -> String {
    kind_in_run(evaluation, "teacher")
}

/// Like [`kind`], for a run that has another name for its `result`.
pub fn kind_in_run(evaluation: &EvaluationLine, result: &str) -> String {
    let method = match evaluation.method {
        Method::Knn => "kNN".to_owned(),
        Method::Segmentation => "mIoU".to_owned(),
        other => other.to_string(),
    };
    format!("{method}, {}", evaluation.encoder_name(result))
}
