//! Weighs k-NN, probe and collapse together, so that a run has one verdict.

use super::Circumstances;
use super::comparison::{Change, Figure};
use super::finding::{Finding, starts};
use crate::Recipe;
use crate::quality::evaluation::{EvaluationLine, Method};
use crate::recipe::{EncoderKind, WeightsOrigin};

/// All that the verdict on a state rests on.
pub(super) struct Weighing<'a> {
    pub(super) knn: Finding<'a>,
    /// Of the same state.
    pub(super) probe: Option<Finding<'a>>,
    pub(super) outset: Option<Outset>,
    pub(super) doubts: Vec<Doubt>,
    pub(super) circumstances: Circumstances,
}

/// A reason for which a higher accuracy does not show a better encoder.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Doubt {
    Collapsed,
    Copies,
    /// A distillation can learn the teacher's features of its images by heart.
    TrainedOn,
    /// The largest class has this share of the images, which the accuracy does not exceed.
    Guess(f64),
}

/// A distillation's frozen teacher beside the best baseline, by k-NN. Both are known before the first step.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Outset {
    pub teacher: Figure,
    pub baseline: Figure,
}

impl Outset {
    /// Returns `None` unless both were evaluated alike, and the baseline does not come from the teacher.
    pub fn of(evaluations: &[EvaluationLine], recipe: &Recipe) -> Option<Self> {
        let lines = || evaluations.iter().filter(|line| line.method == Method::Knn);
        let teacher = lines().find(|line| line.encoder == EncoderKind::Frozen)?;
        let baseline = *starts(lines(), recipe).first()?;
        let is_other_model = !matches!(
            recipe.origin(),
            WeightsOrigin::OwnTeacher | WeightsOrigin::EarlierRun
        );
        (is_other_model && teacher.is_comparable(baseline)).then(|| Self {
            teacher: Figure::of(teacher, recipe),
            baseline: Figure::of(baseline, recipe),
        })
    }

    pub fn is_teacher_ahead(&self) -> bool {
        self.teacher.top1 > self.baseline.top1
    }
}

impl<'a> Weighing<'a> {
    /// Returns `None` unless a state after step 0 has a k-NN accuracy. Only the `counted` evaluations are baselines.
    pub(super) fn of(
        evaluations: &'a [EvaluationLine],
        counted: impl Fn(&EvaluationLine) -> bool,
        recipe: &Recipe,
        circumstances: Circumstances,
    ) -> Option<Self> {
        let by = |method| {
            let lines = evaluations.iter().filter(|line| counted(line));
            Finding::of(lines, method, recipe, circumstances.n_choices.max(1))
        };
        let knn = by(Method::Knn)?;

        let mut doubts = Vec::from_iter(circumstances.is_collapsed.then_some(Doubt::Collapsed));
        if let Some(context) = knn.end.context {
            let n_images = knn.end.n_images;
            let is_learnt = recipe.training.distill.is_some() && context.is_mostly_trained_on(n_images);
            let share = context.largest_class_share;
            doubts.extend(context.warning(n_images).map(|_| Doubt::Copies));
            doubts.extend((is_learnt && knn.change == Change::Better).then_some(Doubt::TrainedOn));
            doubts.extend((knn.end.top1 <= share).then_some(Doubt::Guess(share)));
        }

        Some(Self {
            probe: by(Method::Probe).filter(|probe| probe.end.step == knn.end.step),
            outset: Outset::of(evaluations, recipe),
            knn,
            doubts,
            circumstances,
        })
    }

    pub(super) fn change(&self) -> Change {
        // The order of the arms matters: a contradiction or a doubt overrides the leading finding.
        match self.leading().change {
            _ if self.contradiction().is_some() => Change::Unknown,
            Change::Better if !self.doubts.is_empty() => Change::Unknown,
            change => change,
        }
    }

    /// Returns the finding that the verdict quotes: that of k-NN, unless only the probe shows harm.
    pub(super) fn leading(&self) -> &Finding<'a> {
        match &self.probe {
            Some(probe) if probe.change == Change::Worse && self.knn.change != Change::Worse => probe,
            _ => &self.knn,
        }
    }

    /// Returns the probe's finding if one method is better and the other worse.
    pub(super) fn contradiction(&self) -> Option<&Finding<'a>> {
        self.probe.as_ref().filter(|probe| {
            matches!(
                (self.knn.change, probe.change),
                (Change::Better, Change::Worse) | (Change::Worse, Change::Better)
            )
        })
    }
}
