//! What measures and evaluations say about a run's encoder: whether it collapsed, how it compares with what the run
//! began from, and which state is the best. Status, ending, report and model card all take their words from [`judge`].

mod closeness;
mod collapse;
mod comparison;
mod finding;
mod sentence;
mod weighing;

use std::collections::BTreeMap;

use derive_more::Display;
use serde::{Deserialize, Serialize};

use crate::quality::evaluation::{EvaluationLine, Method};
use crate::quality::{EFFECTIVE_RANK, MeasureLog, Measures, NOT_FINITE, UNCALIBRATED_RANK, is_of_loss};
use crate::recipe::schedule::Schedule;
use crate::recipe::{EncoderKind, EncoderStatistics};
use crate::{Recipe, Step};
pub use closeness::{Approach, Closeness};
pub use collapse::doubt_normalisation;
use collapse::{LEAST_RANK, lost_features, same_features};
pub use comparison::{Change, Comparison, Figure};
pub use sentence::{
    GAINFUL_STEPS, LABELS_NEEDED, clauses, is_too_small, start_name, without_baseline, without_evaluations,
};
pub use weighing::Outset;
use weighing::Weighing;

/// Running statistics have settled once their initial values have less weight. A MobileNetV3 that trains well has a rank of 1
/// at a weight of 0.03, and a third of its later rank at 0.001.
const SETTLED_WEIGHT: f64 = 1e-6;

/// A collapse that has lasted for this share of the schedule is no dip. Small data sets are measured every few steps.
const LASTING_SHARE: f64 = 0.05;
/// An encoder is recovering while its effective rank grows by more than this factor over two measurements.
const RECOVERING_GROWTH: f64 = 1.05;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Display)]
#[display(rename_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum VerdictKind {
    /// The encoder gives all images nearly the same features, or features that are not finite.
    Collapsed,
    /// The encoder is measurably less accurate than at step 0, or in the end than the pretrained weights at their best size.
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

/// What a verdict must know besides the evaluations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Circumstances {
    pub stage: Stage,
    /// Whether the judged state has collapsed. [`judge`] finds that out itself.
    pub is_collapsed: bool,
    /// Number of states among which the judged one was picked for its accuracy.
    pub n_choices: usize,
    /// The step that the run has reached, if the verdict is to be on that; 0 otherwise.
    pub last_step: Step,
}

impl From<Stage> for Circumstances {
    fn from(stage: Stage) -> Self {
        Self {
            stage,
            is_collapsed: false,
            n_choices: 1,
            last_step: Step(0),
        }
    }
}

/// What a verdict needs of the measures of a run.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MeasureHistory {
    /// Those of step 0, if the run recorded them.
    pub initial: Measures,
    /// Those of the steps after 0. All fields below follow from these two.
    pub later: MeasureLog,
    /// The newest value of each measure after step 0.
    pub newest: Measures,
    /// The last step that has any.
    pub newest_step: Step,
    /// The first step whose measures showed a collapse.
    pub first_collapse: Option<Step>,
    /// The effective rank of each measured step after 0; `None` if it was collapsed or had diverged.
    pub healthy_ranks: BTreeMap<Step, Option<f64>>,
    /// The effective rank of each measured step of the present collapse; 0 if its features were not finite.
    pub collapsed_ranks: BTreeMap<Step, f64>,
}

impl MeasureHistory {
    /// Replays a log, so that the result depends on nothing else.
    pub fn of(mut log: MeasureLog, recipe: &Recipe) -> Self {
        let mut history = Self {
            initial: log.remove(&Step(0)).unwrap_or_default(),
            ..Self::default()
        };
        for (step, measures) in log {
            history.add(step, measures, recipe);
        }
        history
    }

    /// Adds the measures of those steps that have none yet.
    pub fn complete(&mut self, mut log: MeasureLog, recipe: &Recipe) {
        let is_known = |step: &Step| match step.0 {
            0 => !self.initial.is_empty(),
            _ => self.later.contains_key(step),
        };
        log.retain(|step, _| !is_known(step));
        if !log.is_empty() {
            self.later.extend(log);
            self.replay(recipe);
        }
    }

    /// Forgets the steps after `after`, because they will be computed again.
    pub fn truncate_after(&mut self, after: Step, recipe: &Recipe) {
        if self.newest_step > after {
            self.later.retain(|step, _| *step <= after);
            self.replay(recipe);
        }
    }

    fn replay(&mut self, recipe: &Recipe) {
        let mut log = std::mem::take(&mut self.later);
        log.entry(Step(0)).or_insert(std::mem::take(&mut self.initial));
        *self = Self::of(log, recipe);
    }

    /// Adds the measures of a `step` after 0.
    pub fn add(&mut self, step: Step, mut measures: Measures, recipe: &Recipe) {
        measures.retain(|name, _| !is_of_loss(name));
        if measures.is_empty() {
            return;
        }
        // A checkpoint may have brought them ahead of their reports.
        if step <= self.newest_step {
            return self.complete(MeasureLog::from([(step, measures)]), recipe);
        }

        self.later.insert(step, measures.clone());
        let measured_rank = measures.get(EFFECTIVE_RANK).copied();
        self.newest.remove(NOT_FINITE);
        self.newest.extend(measures);
        self.newest_step = step;

        if self.has_failed(recipe) {
            self.first_collapse.get_or_insert(step);
            self.collapsed_ranks.insert(step, measured_rank.unwrap_or(0.0));
        } else {
            self.collapsed_ranks.clear();
        }

        let is_healthy = collapse(&self.newest, &self.initial, recipe).is_none();
        let rank = self.newest.get(EFFECTIVE_RANK).filter(|_| is_healthy);
        self.healthy_ranks.insert(step, rank.copied());
    }

    /// Whether the state of `step` is known to have neither collapsed nor diverged. Unless it was measured itself, the
    /// measures before and after it must both be healthy.
    pub fn is_healthy(&self, step: Step) -> bool {
        let before = self.healthy_ranks.range(..=step).next_back();
        let after = self.healthy_ranks.range(step..).next();
        before.is_none_or(|(_, rank)| rank.is_some()) && after.is_some_and(|(_, rank)| rank.is_some())
    }

    /// Whether the newest measures show a collapse that makes the encoder no result.
    pub fn has_failed(&self, recipe: &Recipe) -> bool {
        self.collapse(recipe).is_some()
    }

    /// Whether the present collapse has outlasted three measurements after the warm-up, and shows no sign of recovery.
    pub fn stays_collapsed(&self, schedule: &Schedule) -> bool {
        let warm_up = schedule.warmup_steps as f64 / schedule.planned_steps() as f64;
        let all = self.collapsed_ranks.iter();
        let shares = all.map(|(step, rank)| (1.0 - schedule.share_after(*step), *rank));
        let counted = Vec::from_iter(shares.filter(|(share, _)| *share > warm_up));

        let [.., (_, earlier_rank), _, (reached, rank)] = counted[..] else {
            return false;
        };
        reached - counted[0].0 >= LASTING_SHARE && rank <= earlier_rank * RECOVERING_GROWTH
    }

    /// Whether the newest measurement found features that are not finite.
    pub fn has_diverged(&self) -> bool {
        self.newest.contains_key(NOT_FINITE)
    }

    /// Returns the step of a collapse that has passed, if the run has not made up for it. From random weights, the features
    /// often shrink before they spread; the run has recovered once their rank is higher than ever before the collapse.
    fn lasting_collapse(&self, recipe: &Recipe) -> Option<Step> {
        let step = self.first_collapse?;
        let initial = [UNCALIBRATED_RANK, EFFECTIVE_RANK].map(|name| self.initial.get(name));
        let earlier = self.healthy_ranks.range(..step).map(|(_, rank)| rank.as_ref());
        let ranks = earlier.chain([initial[0].or(initial[1])]).flatten();
        let least = if self.initial.is_empty() {
            2.0 * LEAST_RANK
        } else {
            0.0
        };
        let highest = ranks.copied().fold(least, f64::max);

        let is_higher = self
            .newest
            .get(EFFECTIVE_RANK)
            .is_some_and(|rank| *rank > highest);
        (recipe.is_from_weights() || !is_higher).then_some(step)
    }

    /// Returns a verdict if the newest measures show a collapse.
    pub fn collapse(&self, recipe: &Recipe) -> Option<Verdict> {
        collapse(&self.newest, &self.initial, recipe).filter(|_| !self.is_settling(recipe))
    }

    /// Whether the BatchNorm statistics of a random encoder may still hide its features, as they do at step 0.
    fn is_settling(&self, recipe: &Recipe) -> bool {
        let initial_weight = (1.0 - recipe.statistics_rate()).powf(self.newest_step.0 as f64);
        self.initial.contains_key(UNCALIBRATED_RANK)
            && initial_weight > SETTLED_WEIGHT
            && !self.has_diverged()
            && self.healthy_ranks.values().all(Option::is_none)
    }

    /// Returns the verdict on a last state that looks collapsed before its statistics have settled.
    fn unsettled(&self, recipe: &Recipe) -> Option<Verdict> {
        let finding =
            same_features(&self.newest, &self.initial, recipe).filter(|_| self.is_settling(recipe))?;
        Some(Verdict {
            kind: VerdictKind::Collapsed,
            text: format!(
                "the encoder has collapsed, or its BatchNorm statistics have not settled in {}; {finding}; hint: train for \
                 at least 150 steps",
                crate::counted(self.newest_step.0, "step")
            ),
        })
    }
}

/// All that evaluations and measures say about the newest state of a run.
#[derive(Clone, Debug, Default)]
pub struct Judgement {
    pub comparison: Option<Comparison>,
    pub miou_comparison: Option<Comparison>,
    pub closeness: Option<Closeness>,
    pub verdicts: Vec<Verdict>,
}

impl Judgement {
    /// Returns the comparison that is the verdict. Masks take precedence over classes.
    pub fn leading(&self) -> Option<&Comparison> {
        self.miou_comparison.as_ref().or(self.comparison.as_ref())
    }
}

/// Judges the newest state of a run.
pub fn judge(
    evaluations: &[EvaluationLine],
    measures: &MeasureHistory,
    recipe: &Recipe,
    mut circumstances: Circumstances,
) -> Judgement {
    let mut verdicts = Vec::from_iter(measures.collapse(recipe));
    if circumstances.stage == Stage::Ended {
        verdicts.extend(measures.unsettled(recipe));
    }
    circumstances.is_collapsed = !verdicts.is_empty();

    // A collapse that has passed is told only in the end, so that the alerts of a run that recovers fall silent.
    if !circumstances.is_collapsed && circumstances.stage == Stage::Ended {
        let lasting = measures.lasting_collapse(recipe);
        verdicts.extend(lasting.map(|step| passed_collapse(step, recipe)));
    }
    verdicts.extend(below_start(evaluations, recipe, circumstances));
    let comparison = compare(evaluations, recipe, circumstances);
    let miou_comparison = match Method::leading(evaluations) {
        Method::Segmentation => compare_by(Method::Segmentation, evaluations, recipe, circumstances),
        _ => None,
    };

    // Only the measures of a run's last state are the last word on it.
    if measures.newest_step < circumstances.last_step {
        circumstances.stage = Stage::Ongoing;
    }
    Judgement {
        comparison,
        miou_comparison,
        closeness: Closeness::of(&measures.newest, &measures.initial, recipe, circumstances),
        verdicts,
    }
}

/// Judges `measures` against the `initial` ones of step 0.
fn collapse(measures: &Measures, initial: &Measures, recipe: &Recipe) -> Option<Verdict> {
    let finding = if measures.contains_key(NOT_FINITE) {
        "diverged; its features are not finite".to_owned()
    } else {
        format!("collapsed; {}", lost_features(measures, initial, recipe)?)
    };

    Some(Verdict {
        kind: VerdictKind::Collapsed,
        text: format!("the encoder has {finding}; {}", cure(recipe)),
    })
}

/// Returns the verdict on a run whose features have spread again since a collapse at `step`.
fn passed_collapse(step: Step, recipe: &Recipe) -> Verdict {
    Verdict {
        kind: VerdictKind::Collapsed,
        text: format!(
            "the encoder had collapsed at step {step}, and lost what it had learnt; {}",
            cure(recipe)
        ),
    }
}

/// Names only keys that can have caused a collapse of this run.
fn cure(recipe: &Recipe) -> String {
    let training = &recipe.training;
    let mut cures = Vec::new();
    if training.warm_start.encoder_statistics == EncoderStatistics::Fixed {
        cures.push("--set encoder_statistics=matched");
    }
    cures.push("a third of lr256");
    if training.weight_decay > 0.0 {
        cures.push("less weight_decay");
    }
    if recipe.method().has_momentum_teacher() {
        cures.push("a parameter_momentum closer to 1");
    }

    format!("hint: start again with {}", cures.join(", or "))
}

/// Compares the teacher's newest accuracies with the best that the user has without the run. Returns `None` if there is
/// no k-NN accuracy after step 0.
pub fn compare(
    evaluations: &[EvaluationLine],
    recipe: &Recipe,
    circumstances: impl Into<Circumstances>,
) -> Option<Comparison> {
    compare_by(Method::Knn, evaluations, recipe, circumstances.into())
}

fn compare_by(
    method: Method,
    evaluations: &[EvaluationLine],
    recipe: &Recipe,
    circumstances: Circumstances,
) -> Option<Comparison> {
    let weighing = Weighing::of(evaluations, method, |_| true, recipe, circumstances)?;
    let is_frozen =
        |line: &&EvaluationLine| line.encoder == EncoderKind::Frozen && line.is_comparable(weighing.main.end);
    let teacher = evaluations.iter().find(is_frozen);

    Some(Comparison {
        change: weighing.change(),
        text: match weighing.circumstances.stage {
            Stage::Ongoing => sentence::so_far(&weighing, recipe),
            Stage::Ended => sentence::with_advice(&weighing, recipe),
        },
        result: weighing.main.result,
        standard_error: weighing
            .main
            .difference
            .map(|difference| difference.standard_error),
        baselines: weighing.main.baselines,
        teacher: teacher.map(|line| Figure::of(line, recipe)),
    })
}

/// Returns a verdict if the teacher is measurably worse by mIoU, or else by k-NN or the probe. While the run goes on, it may still
/// catch up with the weights at other sizes, so only its own start counts. In the end it has the text of [`compare`].
fn below_start(
    evaluations: &[EvaluationLine],
    recipe: &Recipe,
    circumstances: impl Into<Circumstances>,
) -> Option<Verdict> {
    let circumstances = circumstances.into();
    let counted = |line: &EvaluationLine| circumstances.stage == Stage::Ended || !line.encoder.is_reference();
    let weighing = Weighing::of(
        evaluations,
        Method::leading(evaluations),
        counted,
        recipe,
        circumstances,
    )?;

    let is_worse = weighing.leading().change == Change::Worse && !weighing.main.end.has_doubtful_classes();
    is_worse.then(|| Verdict {
        kind: VerdictKind::BelowStart,
        text: sentence::with_advice(&weighing, recipe),
    })
}

/// The teacher's accuracy by one method over a run, as far as it was evaluated like the last state.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Course<'a> {
    /// Of step 0, if the run evaluated it: with the statistics of its views, if it has moved on and those are better.
    pub start: Option<&'a EvaluationLine>,
    pub end: &'a EvaluationLine,
    /// The latest of equally good ones. If that is of step 0, it is `start`.
    pub best: &'a EvaluationLine,
}

impl<'a> Course<'a> {
    /// Returns `None` if the teacher was never evaluated by this method.
    pub fn of(evaluations: &'a [EvaluationLine], method: Method) -> Option<Self> {
        let end = of_teacher(evaluations, method).max_by_key(|line| line.step)?;
        let own = || of_teacher(evaluations, method).filter(|line| line.is_comparable(end));
        let is_calibrated = |line: &&EvaluationLine| {
            line.encoder == EncoderKind::Calibrated && line.is_comparable(end) && end.step > Step(0)
        };
        let starts = evaluations.iter().filter(is_calibrated).chain(own());
        let start = most_accurate(starts.filter(|line| line.step == Step(0)));
        let best = most_accurate(own())?;
        Some(Self {
            start,
            end,
            best: start.filter(|_| best.step == Step(0)).unwrap_or(best),
        })
    }
}

/// Returns the evaluation of the best state among those that `has_checkpoint`, by the teacher's mIoU or k-NN accuracy; in a
/// linear evaluation, by that of the head. Only states that were evaluated like the newest of them count. Doubtful masks and
/// classes choose nothing.
pub fn best(
    evaluations: &[EvaluationLine],
    has_checkpoint: impl Fn(Step) -> bool,
) -> Option<&EvaluationLine> {
    let of_masks = of_teacher(evaluations, Method::Segmentation).max_by_key(|line| line.step);
    let leading = match of_masks.is_some_and(EvaluationLine::has_doubtful_masks) {
        true => Method::Knn,
        false => Method::leading(evaluations),
    };
    let counts = |line: &&EvaluationLine| {
        line.method == Method::Linear || line.is_same_series(EncoderKind::Teacher, leading)
    };
    let kept = Vec::from_iter(
        evaluations
            .iter()
            .filter(counts)
            .filter(|line| !line.has_doubtful_classes() && has_checkpoint(line.step)),
    );

    let newest = *kept.iter().max_by_key(|line| line.step)?;
    most_accurate(kept.into_iter().filter(|line| line.is_comparable(newest)))
}

/// Returns the step of the [`best`] state, and of the one that was the best whenever the masks changed. No later state has been
/// compared with such a one, so a run keeps them all.
pub fn best_steps(evaluations: &[EvaluationLine], has_checkpoint: impl Fn(Step) -> bool) -> Vec<Step> {
    let mut bests = Vec::from_iter(best(evaluations, &has_checkpoint));
    let mut previous = None;
    for (number, line) in evaluations.iter().enumerate() {
        if line.is_same_series(EncoderKind::Teacher, Method::Segmentation) {
            if previous.is_none_or(|previous| !line.is_comparable(previous)) {
                bests.extend(best(&evaluations[..number], &has_checkpoint));
            }
            previous = Some(line);
        }
    }
    bests.iter().map(|line| line.step).collect()
}

fn of_teacher(evaluations: &[EvaluationLine], method: Method) -> impl Iterator<Item = &EvaluationLine> {
    let is_own = move |line: &&EvaluationLine| line.is_same_series(EncoderKind::Teacher, method);
    evaluations.iter().filter(is_own)
}

fn most_accurate<'a>(lines: impl Iterator<Item = &'a EvaluationLine>) -> Option<&'a EvaluationLine> {
    lines.max_by(|one, other| {
        one.score()
            .total_cmp(&other.score())
            .then(one.step.cmp(&other.step))
    })
}

#[cfg(test)]
mod tests;
