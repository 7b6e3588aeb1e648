//! What measures and evaluations say about a run's encoder: whether it collapsed, whether it is worse than at the
//! start, and which state is the best. Coordinator, report and export all judge by these rules.

use derive_more::Display;
use serde::{Deserialize, Serialize};

use crate::Step;
use crate::evaluation::{EncoderKind, EvaluationLine, Method};
use crate::measures::{EFFECTIVE_RANK, FEATURE_SPREAD, Measures};

/// Features with less spread are collapsed. `docs/evaluation.md` has the runs that set the thresholds.
const LEAST_SPREAD: f64 = 0.1;
/// So are features with a lower effective rank.
const LEAST_RANK: f64 = 3.0;
/// And those whose entropy, the logarithm of the rank, is less than this share of that at step 0. Healthy training
/// raises the rank of a random encoder. It lowers that of a pretrained one by a third, which is little of its entropy.
const LEAST_ENTROPY_SHARE: f64 = 0.85;
const CURE: &str = "begin again with a third of lr256, less weight_decay or a parameter_momentum closer to 1";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Display)]
#[display(rename_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum VerdictKind {
    /// The encoder gives all images nearly the same features.
    Collapsed,
    /// The encoder is less accurate than at step 0.
    BelowStart,
}

/// Something that is wrong with a run's encoder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Display)]
#[display("{text}")]
pub struct Verdict {
    /// What is wrong, for programs.
    pub kind: VerdictKind,
    /// What is wrong and what to do, for people.
    pub text: String,
}

/// Whether the judged state is the last one of its run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    Ongoing,
    Ended,
}

/// Judges `measures` against the `initial` ones of step 0, which runs of earlier releases lack.
pub fn collapse(measures: &Measures, initial: &Measures) -> Option<Verdict> {
    let spread = *measures.get(FEATURE_SPREAD)?;
    let rank = *measures.get(EFFECTIVE_RANK)?;
    let initial_rank = initial.get(EFFECTIVE_RANK).copied().unwrap_or(0.0);
    let finding = if spread < LEAST_SPREAD || rank < LEAST_RANK {
        format!("it gives all images nearly the same features (spread {spread:.3}, effective rank {rank:.1})")
    } else if rank < initial_rank.powf(LEAST_ENTROPY_SHARE) {
        format!(
            "its features vary in far fewer directions than at the start (effective rank {rank:.1}, from {initial_rank:.1})"
        )
    } else {
        return None;
    };
    Some(Verdict {
        kind: VerdictKind::Collapsed,
        text: format!("the encoder has collapsed: {finding}, whatever the loss says; {CURE}"),
    })
}

/// Returns the verdict on a run whose features have spread again since a collapse at `step`.
pub fn passed_collapse(step: Step) -> Verdict {
    Verdict {
        kind: VerdictKind::Collapsed,
        text: format!(
            "the encoder had collapsed at step {step}, and lost what it had learnt until then; {CURE}"
        ),
    }
}

/// Compares the teacher's newest accuracies with those of step 0. While the run goes on, only a loss of more than two
/// standard errors counts.
pub fn below_start(evaluations: &[EvaluationLine], stage: Stage) -> Option<Verdict> {
    [Method::Knn, Method::Probe].into_iter().find_map(|method| {
        let Course { start, end, .. } = Course::of(evaluations, method)?;
        let start = start?;
        let tolerated = match stage {
            Stage::Ongoing => 2.0 * standard_error(start.top1, start.n_images),
            Stage::Ended => 0.0,
        };
        (end.top1 < start.top1 - tolerated).then(|| Verdict {
            kind: VerdictKind::BelowStart,
            text: format!(
                "the encoder is worse than at the start: {method} accuracy fell from {:.1} % to {:.1} % at step {} \
                 (standard error {:.1}); m2t export --best takes the best checkpoint; from random weights, this \
                 may pass with more epochs; pretrained weights need encoder_statistics = \"fixed\" and perhaps a \
                 lower encoder_lr_share",
                100.0 * start.top1,
                100.0 * end.top1,
                end.step,
                100.0 * standard_error(end.top1, end.n_images)
            ),
        })
    })
}

/// The teacher's accuracy by one method over a run.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Course<'a> {
    /// Of step 0, which earlier releases did not evaluate.
    pub start: Option<&'a EvaluationLine>,
    pub end: &'a EvaluationLine,
    /// The latest of equally good ones.
    pub best: &'a EvaluationLine,
}

impl<'a> Course<'a> {
    /// Returns `None` if the teacher was never evaluated by this method.
    pub fn of(evaluations: &'a [EvaluationLine], method: Method) -> Option<Self> {
        let own = || of_teacher(evaluations, method);
        Some(Self {
            start: own().find(|line| line.step == Step(0)),
            end: own().max_by_key(|line| line.step)?,
            best: most_accurate(own())?,
        })
    }
}

/// Returns the evaluation of the best state among those that `has_checkpoint`, by the teacher's k-NN accuracy; in a
/// linear evaluation, by that of the head.
pub fn best(
    evaluations: &[EvaluationLine],
    has_checkpoint: impl Fn(Step) -> bool,
) -> Option<&EvaluationLine> {
    let counts = |line: &&EvaluationLine| {
        line.method == Method::Linear || line.is_same_series(EncoderKind::Teacher, Method::Knn)
    };
    most_accurate(
        evaluations
            .iter()
            .filter(counts)
            .filter(|line| has_checkpoint(line.step)),
    )
}

/// Returns √(p(1−p)/n) for an accuracy p on n images.
pub fn standard_error(accuracy: f64, n_images: u64) -> f64 {
    (accuracy * (1.0 - accuracy) / n_images.max(1) as f64).sqrt()
}

fn of_teacher(evaluations: &[EvaluationLine], method: Method) -> impl Iterator<Item = &EvaluationLine> {
    let is_own = move |line: &&EvaluationLine| line.is_same_series(EncoderKind::Teacher, method);
    evaluations.iter().filter(is_own)
}

fn most_accurate<'a>(lines: impl Iterator<Item = &'a EvaluationLine>) -> Option<&'a EvaluationLine> {
    lines.max_by(|one, other| one.top1.total_cmp(&other.top1).then(one.step.cmp(&other.step)))
}

#[cfg(test)]
mod tests;
