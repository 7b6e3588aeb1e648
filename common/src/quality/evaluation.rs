//! Results of evaluations, which measure how well an encoder's features separate the classes.
//!
//! An evaluation never changes the training state, so a run has the same digest with and without it.

mod chance;
mod head_test;
mod outcomes;
mod protocol;
mod segmentation;

use std::iter::once;

use derive_more::Display;
use itertools::Itertools;
use serde::{Deserialize, Serialize};

use crate::ids::{Generation, Step};
use crate::recipe::{EncoderKind, KnnSettings, RunConfig};
pub use chance::{Difference, shown_error};
pub use head_test::{HeadChoice, HeadTest};
pub use outcomes::{Outcomes, are_same_images};
pub use protocol::{Classifier, FeatureClassifier, Protocol};
pub use segmentation::{ClassIou, ClassPixels, NOT_MAP, Segmentation};

/// The split on which nothing is tuned or selected, unless the user names it.
pub const TEST_SPLIT: &str = "test";

/// From this share of copies among the held-out images on, an accuracy gets a warning. Public data sets have a few.
const MANY_COPIES: f64 = 0.05;
/// The same for images in several classes.
const MANY_AMBIGUOUS: f64 = 0.01;

/// How the encoder's features are classified.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Display)]
#[display(rename_all = "lowercase")]
#[serde(rename_all = "lowercase")]
pub enum Method {
    /// k-nearest neighbours: the nearest training images vote, each with the weight exp(cosine / T).
    Knn,
    /// Linear probe: ridge regression from features to classes, solved in closed form.
    Probe,
    /// A linear head that `m2t eval` has trained.
    Linear,
    /// Logistic regression from the patches of the feature map to masks. Its accuracies and `n_correct` count pixels.
    Segmentation,
    /// The online probe: a linear head that has learnt from the features of the training steps.
    Online,
}

impl Method {
    /// Returns the method that the verdict and `--best` follow in a pretraining with these evaluations.
    pub fn leading(evaluations: &[EvaluationLine]) -> Self {
        let newest = |method| {
            let own = evaluations.iter().filter(|line| line.method == method);
            own.map(|line| line.step).max()
        };
        match newest(Self::Segmentation) {
            None => Self::Knn,
            // The masks are no longer evaluated.
            of_masks if of_masks < newest(Self::Knn) => Self::Knn,
            Some(_) => Self::Segmentation,
        }
    }

    /// Names [`EvaluationLine::score`] before a percentage.
    pub fn label(self) -> &'static str {
        match self {
            Self::Knn => "k-NN",
            Self::Probe => "probe",
            Self::Linear => "top-1",
            Self::Segmentation => "mIoU",
            Self::Online => "online top-1",
        }
    }

    /// Like [`Self::label`], within a sentence.
    pub fn figure_name(self) -> String {
        match self {
            Self::Segmentation => self.label().to_owned(),
            other => format!("{} accuracy", other.label()),
        }
    }
}

/// How many images, or pixels of masks, a classifier has got right.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub n_classified: u64,
    pub n_correct: u64,
    /// Those whose class is among the five most likely.
    pub n_correct5: u64,
}

impl Counts {
    /// Takes the place of each image's class in a classifier's ranking, from 0.
    pub fn of(places: &[usize]) -> Self {
        let n_before = |end| places.iter().filter(|place| **place < end).count() as u64;
        Self {
            n_classified: places.len() as u64,
            n_correct: n_before(1),
            n_correct5: n_before(5),
        }
    }

    pub fn top1(self) -> f64 {
        share(self.n_correct, self.n_classified)
    }
}

/// The parts of a score, which commands print and no file keeps.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Breakdown {
    /// The top-1 accuracy of each fold of a cross-validation.
    pub folds: Vec<f64>,
    /// The classes of masks.
    pub classes: Vec<ClassIou>,
}

/// What is needed to judge a top-1 accuracy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct AccuracyContext {
    /// √(p(1−p)/n), where p is the top-1 accuracy on n images. The images of a folder below a class count as one draw.
    pub standard_error: f64,
    /// Mean of the top-1 accuracies of the classes, 0 to 1. Large classes count no more than small ones.
    pub mean_class_top1: f64,
    /// Share of the largest class among the held-out images: the accuracy of a blind guess.
    pub largest_class_share: f64,
    /// Held-out images that are training images, too, or have the pixels of one that the evaluation read.
    pub n_also_trained: u64,
    /// Held-out images that are duplicates of images on which the classifier is based.
    #[serde(default)]
    pub n_copies: u64,
    /// The duplicates that were left out. No other figure includes them.
    #[serde(default)]
    pub n_left_out: u64,
    /// Images that the evaluation found in more than one class, with the same pixels.
    #[serde(default)]
    pub n_in_several_classes: u64,
    /// Whether a run's classes look like something else, such as dates or cameras. The accuracy then decides nothing.
    #[serde(default)]
    pub has_doubtful_classes: bool,
}

impl AccuracyContext {
    /// Whether pretraining has seen most of the `n_images` held-out images.
    pub fn is_mostly_trained_on(&self, n_images: u64) -> bool {
        self.n_also_trained > n_images / 2
    }
}

/// Returns a warning if so many of the `n_images` held-out images are copies that the `figure` means little.
pub fn too_high(figure: &str, n_copies: u64, n_images: u64) -> Option<String> {
    (share(n_copies, n_images) >= MANY_COPIES).then(|| {
        format!(
            "the {figure} is too high: {n_copies} of the {n_images} held-out images are copies of training images; list them \
             with m2t data check --duplicates"
        )
    })
}

impl std::fmt::Display for AccuracyContext {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if let Some(error) = shown_error(self.standard_error) {
            write!(f, "standard error {error}, ")?;
        }

        write!(
            f,
            "mean over classes {:.1} %, largest class {:.1} %",
            100.0 * self.mean_class_top1,
            100.0 * self.largest_class_share
        )?;

        if self.n_left_out > 0 {
            write!(f, ", {} left out", crate::counted(self.n_left_out, "duplicate"))?;
        } else if self.n_copies > 0 {
            write!(
                f,
                ", {} with a duplicate among the training images",
                self.n_copies
            )?;
        }
        Ok(())
    }
}

fn share(part: u64, whole: u64) -> f64 {
    if whole == 0 {
        return 0.0;
    }
    part as f64 / whole as f64
}

/// A line of `evaluations.jsonl`: the result of one encoder and one method.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, Display)]
#[display(
    "{} {method} {:.2} % ({n_correct} of {n_images} images{})",
    self.encoder_name("teacher"), 100.0 * top1, self.context_clause()
)]
pub struct EvaluationLine {
    /// Step of the evaluated state.
    pub step: Step,
    /// Epochs completed at this step.
    pub epoch: u64,
    /// Generation that ran the evaluation.
    pub generation: Generation,
    /// The evaluated encoder.
    pub encoder: EncoderKind,
    /// How its features were classified.
    pub method: Method,
    /// Top-1 accuracy, 0 to 1.
    pub top1: f64,
    /// Top-5 accuracy, 0 to 1.
    pub top5: f64,
    /// Held-out images whose class was ranked first. Each image counts once.
    pub n_correct: u64,
    /// Held-out images whose class was among the first five.
    pub n_correct5: u64,
    /// Number of held-out images.
    pub n_images: u64,
    /// Number of training images on which the classifier is based.
    pub n_memory: u64,
    /// Time of the whole evaluation, which may give several results.
    pub seconds: f64,
    /// Parameters of the classifier, for `knn` only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<KnnSettings>,
    /// What is needed to judge `top1`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub context: Option<AccuracyContext>,
    /// Side of the images; the recipe's if it is absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pixels: Option<u32>,
    /// Which images were classified correctly. Only in `evaluations.jsonl`, for the teacher and the pretrained weights.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outcomes: Option<Outcomes>,
    /// The mIoU, for the method `segmentation` only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub segmentation: Option<Segmentation>,
    /// For the method `linear` only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub test: Option<HeadTest>,
    /// The part of the data set that was classified, such as `val`, `test` or `train + val`; absent if no name shows one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub split: Option<String>,
    #[serde(skip)]
    pub breakdown: Breakdown,
}

impl EvaluationLine {
    /// Returns a teacher's result at step 0. Whoever knows more about the classifier, the encoder or its run fills that in.
    pub fn new(method: Method, counts: Counts) -> Self {
        Self {
            step: Step(0),
            epoch: 0,
            generation: Generation(0),
            encoder: EncoderKind::Teacher,
            method,
            top1: counts.top1(),
            top5: share(counts.n_correct5, counts.n_classified),
            n_correct: counts.n_correct,
            n_correct5: counts.n_correct5,
            n_images: counts.n_classified,
            n_memory: 0,
            seconds: 0.0,
            settings: None,
            context: None,
            pixels: None,
            outcomes: None,
            segmentation: None,
            test: None,
            split: None,
            breakdown: Breakdown::default(),
        }
    }

    /// Whether so many held-out images are copies of training images that the score is too high.
    pub fn is_inflated(&self) -> bool {
        self.inflation().is_some()
    }

    fn inflation(&self) -> Option<String> {
        if let Some(masks) = &self.segmentation {
            return too_high("mIoU", masks.n_copies, self.n_images);
        }
        let context = self.context?;
        let warning = too_high(
            "accuracy",
            context.n_copies.saturating_sub(context.n_left_out),
            self.n_images,
        )?;
        Some(warning + ", or give the frames of each clip a folder below their class")
    }

    /// Whether the annotations may not mean what they were taken for, or many held-out images are copies of training images.
    pub fn has_doubtful_masks(&self) -> bool {
        let masks = self.segmentation.as_ref();
        masks.is_some_and(|masks| !masks.caveats.is_empty() || self.is_inflated())
    }

    /// See [`AccuracyContext::has_doubtful_classes`].
    pub fn has_doubtful_classes(&self) -> bool {
        self.context.is_some_and(|context| context.has_doubtful_classes)
    }

    /// Whether m2t warns that the score may mean nothing, so that it can neither refuse an encoder nor excuse one.
    pub fn is_doubtful(&self) -> bool {
        self.is_inflated() || self.has_doubtful_classes() || self.has_doubtful_masks()
    }

    /// Returns the encoder for people, such as `pretrained weights at 224 pixels`. `result` is the run's
    /// [`crate::Recipe::result_name`].
    pub fn encoder_name(&self, result: &str) -> String {
        match (self.encoder, self.pixels) {
            (EncoderKind::Teacher, _) => result.to_owned(),
            (EncoderKind::Untouched, Some(pixels)) => format!("pretrained weights at {pixels} pixels"),
            (EncoderKind::Frozen, _) => "frozen teacher".to_owned(),
            (EncoderKind::Calibrated, _) => "initial weights with the views' statistics".to_owned(),
            (other, _) => other.to_string(),
        }
    }

    /// Returns method, result and context for a log.
    pub fn summary(&self) -> String {
        let score = match &self.segmentation {
            Some(masks) => format!("{masks} on"),
            None => format!("{} {:.2} % of", self.method, 100.0 * self.top1),
        };
        let set = self.test.as_ref().map_or_else(String::new, HeadTest::clause);
        format!(
            "{score} {} held-out images{set}{}",
            self.n_images,
            self.context_clause()
        )
    }

    /// Returns what is needed to judge the score, as the end of a sentence.
    pub fn context_clause(&self) -> String {
        match &self.segmentation {
            Some(masks) => masks.context_clause(),
            None => self
                .context
                .map_or_else(String::new, |context| format!("; {context}")),
        }
    }

    /// Whether it was measured on a test split that m2t has found by itself, so that no state may be selected by it.
    pub fn is_reserved(&self, run: &RunConfig) -> bool {
        let is_named = run.evaluates_within_data() || run.named_held_out("".as_ref()).is_some();
        self.split.as_deref() == Some(TEST_SPLIT) && !is_named
    }

    /// Returns the line without its outcomes, which are long.
    pub fn brief(mut self) -> Self {
        self.outcomes = None;
        if let Some(masks) = &mut self.segmentation {
            masks.influences = Vec::new();
        }
        self
    }

    /// Returns the figure by which its method ranks encoders: the mIoU, or else the top-1 accuracy.
    pub fn score(&self) -> f64 {
        self.segmentation.as_ref().map_or(self.top1, |masks| masks.miou)
    }

    /// Returns what duplicates among the images, and labels that contradict each other, do to [`Self::score`].
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::from_iter(self.inflation());
        let context = self.context.unwrap_or_default();
        let n_held_out = self.n_images.saturating_add(context.n_left_out);
        if share(context.n_left_out, n_held_out) >= MANY_COPIES {
            warnings.push(format!(
                "the accuracy leaves out duplicates: {} of the {n_held_out} held-out images are copies of training images; \
                 m2t data check --duplicates lists them",
                context.n_left_out
            ));
        }
        if share(context.n_in_several_classes, self.n_images) >= MANY_AMBIGUOUS {
            warnings.push(format!(
                "the accuracy is too low: the labels put {} into several classes; give each image one class",
                crate::counted(context.n_in_several_classes, "image")
            ));
        }
        warnings
    }

    /// Adds to [`Self::warnings`] if a blind guess would be measurably more accurate. A figure among a set's own classes has none,
    /// because they are those of the figure that it accompanies.
    pub fn all_warnings(&self) -> Vec<String> {
        if self.test.as_ref().is_some_and(|test| test.n_classes.is_some()) {
            return Vec::new();
        }

        let mut warnings = self.warnings();
        let context = self.context.unwrap_or_default();
        if self.top1 + 2.0 * context.standard_error < context.largest_class_share {
            warnings.push(format!(
                "the accuracy is below the {:.1} % of always guessing the largest class; hint: check that both sets label their \
                 images alike",
                100.0 * context.largest_class_share
            ));
        }
        warnings
    }

    /// Whether both come from the same images and settings. No others may be ranked or subtracted.
    pub fn is_comparable(&self, other: &Self) -> bool {
        let setting = |line: &Self| (line.method, line.n_images, line.n_memory, line.settings);
        let mut pairs = self
            .hashes()
            .cartesian_product(Vec::from_iter(other.hashes()))
            .peekable();
        setting(self) == setting(other)
            && (pairs.peek().is_none() || pairs.any(|(own, others)| are_same_images(own, others)))
    }

    /// Returns the hashes that identify its images, the usual one first. A line without outcomes has none.
    pub fn hashes(&self) -> impl Iterator<Item = &str> {
        let of_masks = self.segmentation.iter().map(|masks| &masks.images);
        let of_classes = self
            .outcomes
            .iter()
            .flat_map(|own| once(&own.images).chain(&own.shuffled_images));
        of_masks.chain(of_classes).map(String::as_str)
    }

    /// Returns `None` if the two are not comparable. Lines without outcomes get the larger error
    /// of independent samples.
    pub fn difference_from(&self, other: &Self) -> Option<Difference> {
        if !self.is_comparable(other) {
            return None;
        }
        if let Some(own) = &self.segmentation {
            return own.difference_from(other.segmentation.as_ref()?);
        }
        if let Some(own) = &self.outcomes
            && let Some(others) = &other.outcomes
        {
            return own.difference_from(others, self.n_images);
        }

        let variance = |line: &Self| line.top1 * (1.0 - line.top1) / line.n_images.max(1) as f64;
        Some(Difference {
            gain: self.top1 - other.top1,
            standard_error: (variance(self) + variance(other)).sqrt(),
            chance: None,
            n_draws: self.n_images,
        })
    }

    /// Returns the smallest `difference` from another result that these images can reveal.
    pub fn resolution(&self, difference: Difference) -> f64 {
        match self.method {
            Method::Segmentation => difference.graded_resolution(),
            _ => difference.resolution(),
        }
    }

    pub fn is_same_series(&self, encoder: EncoderKind, method: Method) -> bool {
        (self.encoder, self.method) == (encoder, method) && !self.is_further()
    }

    /// See [`HeadTest::is_further`].
    pub fn is_further(&self) -> bool {
        self.test.as_ref().is_some_and(HeadTest::is_further)
    }

    /// Whether both are results of one encoder by one method on the same images, whatever their steps.
    pub fn measures_the_same(&self, other: &Self) -> bool {
        let subject = |line: &Self| {
            let size = line.pixels.filter(|_| line.encoder == EncoderKind::Untouched);
            let test = line.test.as_ref().filter(|test| test.is_further());
            (
                line.encoder,
                line.method,
                size,
                test.map(|test| (test.set, test.n_classes)),
            )
        };
        subject(self) == subject(other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_are_of_all_images() {
        let counts = Counts::of(&[0, 4, 5, usize::MAX]);
        let line = EvaluationLine::new(Method::Knn, counts);
        assert_eq!((line.top1, line.top5), (0.25, 0.5));
        assert_eq!(line.to_string(), "teacher knn 25.00 % (1 of 4 images)");
        assert_eq!(Counts::of(&[]).top1(), 0.0);

        let text = serde_json::to_string(&line).unwrap();
        assert!(
            text.starts_with(r#"{"step":0,"epoch":0,"generation":0,"encoder":"teacher","method":"knn""#),
            "{text}"
        );
        assert_eq!(serde_json::from_str::<EvaluationLine>(&text).unwrap(), line);
    }
}
