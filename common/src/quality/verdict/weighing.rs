//! Weighs k-NN, probe, mIoU and collapse together, so that a run has one verdict.

use super::Circumstances;
use super::comparison::{Change, Figure};
use super::finding::{Finding, starts};
use crate::Recipe;
use crate::quality::evaluation::{EvaluationLine, Method};
use crate::recipe::{EncoderKind, WeightsOrigin};

/// All that the verdict on a state rests on.
pub(super) struct Weighing<'a> {
    /// By k-NN, or by mIoU.
    pub(super) main: Finding<'a>,
    /// Of the same state.
    pub(super) probe: Option<Finding<'a>>,
    /// The k-NN accuracy of a state that is judged by its mIoU.
    pub(super) classes: Option<Finding<'a>>,
    pub(super) outset: Option<Outset>,
    pub(super) doubts: Vec<Doubt>,
    pub(super) circumstances: Circumstances,
}

/// A reason for which a higher accuracy does not show a better encoder.
#[derive(Clone, Copy, Debug, PartialEq, derive_more::Display)]
pub(super) enum Doubt {
    #[display("its features have collapsed")]
    Collapsed,
    #[display("duplicates among the held-out images make this comparison unreliable")]
    Copies,
    /// This one also makes a lower accuracy meaningless.
    #[display("the folders may not be classes")]
    Classes,
    /// A distillation can learn the teacher's features of its images by heart.
    #[display("it trained on the evaluation's images, which may explain the gain")]
    TrainedOn,
    #[display("its weights have hardly moved, so only its BatchNorm statistics can explain the gain")]
    Unmoved,
    /// The largest class has this share of the images, which the accuracy does not exceed.
    #[display("k-NN does no better than always guessing the largest class ({:.1} %)", 100.0 * _0)]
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
        self.teacher.score() > self.baseline.score()
    }
}

impl<'a> Weighing<'a> {
    /// Returns `None` unless a state after step 0 was evaluated by `method`. Only the `counted` evaluations are baselines.
    pub(super) fn of(
        evaluations: &'a [EvaluationLine],
        method: Method,
        counted: impl Fn(&EvaluationLine) -> bool,
        recipe: &Recipe,
        circumstances: Circumstances,
    ) -> Option<Self> {
        let by = |method| {
            let lines = evaluations.iter().filter(|line| counted(line));
            Finding::of(lines, method, recipe, circumstances.n_choices.max(1))
        };
        let main = by(method)?;
        let beside = |other| by(other).filter(|other| other.end.step == main.end.step);
        let (probe, classes, outset) = match method {
            Method::Segmentation => (None, beside(Method::Knn), None),
            _ => (beside(Method::Probe), None, Outset::of(evaluations, recipe)),
        };

        let mut doubts = Vec::from_iter(circumstances.is_collapsed.then_some(Doubt::Collapsed));
        doubts.extend(main.end.has_doubtful_classes().then_some(Doubt::Classes));
        doubts.extend(main.end.is_inflated().then_some(Doubt::Copies));
        let is_unmoved = !recipe.can_have_moved_encoder(main.end.step);
        doubts.extend((is_unmoved && main.change == Change::Better).then_some(Doubt::Unmoved));
        if let Some(context) = main.end.context {
            let n_images = main.end.n_images;
            let is_learnt = recipe.training.distill.is_some() && context.is_mostly_trained_on(n_images);
            let share = context.largest_class_share;
            doubts.extend((is_learnt && main.change == Change::Better).then_some(Doubt::TrainedOn));
            doubts.extend((main.end.top1 <= share).then_some(Doubt::Guess(share)));
        }

        Some(Self {
            probe,
            classes,
            outset,
            main,
            doubts,
            circumstances,
        })
    }

    pub(super) fn change(&self) -> Change {
        // The order of the arms matters: a contradiction or a doubt overrides the leading finding.
        match self.leading().change {
            _ if self.contradiction().is_some() || self.doubts.contains(&Doubt::Classes) => Change::Unknown,
            Change::Better if !self.doubts.is_empty() => Change::Unknown,
            change => change,
        }
    }

    /// Returns the finding that the verdict quotes: the main one, unless only the probe shows harm.
    pub(super) fn leading(&self) -> &Finding<'a> {
        match &self.probe {
            Some(probe) if probe.change == Change::Worse && self.main.change != Change::Worse => probe,
            _ => &self.main,
        }
    }

    /// Returns the probe's finding if one method is better and the other worse.
    pub(super) fn contradiction(&self) -> Option<&Finding<'a>> {
        self.probe.as_ref().filter(|probe| {
            matches!(
                (self.main.change, probe.change),
                (Change::Better, Change::Worse) | (Change::Worse, Change::Better)
            )
        })
    }
}
