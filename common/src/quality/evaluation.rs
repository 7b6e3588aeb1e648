//! Results of evaluations, which measure how well an encoder's features separate the classes.
//!
//! An evaluation never changes the training state, so a run has the same digest with and without it.

mod chance;
mod head_test;
mod outcomes;
mod segmentation;

use std::time::Duration;

use derive_more::Display;
use serde::{Deserialize, Serialize};

use crate::ids::{Generation, Step};
use crate::recipe::{EncoderKind, KnnSettings};
pub use chance::{Difference, shown_error};
pub use head_test::{HeadChoice, HeadTest};
pub use outcomes::{Outcomes, are_same_images};
pub use segmentation::{ClassPixels, NOT_MAP, Segmentation};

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
}

/// Result of one encoder and one method. [`EvaluationLine`] explains the fields.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Evaluation {
    pub step: Step,
    pub encoder: EncoderKind,
    pub method: Method,
    pub n_images: u64,
    pub n_correct: u64,
    pub n_correct5: u64,
    pub n_memory: u64,
    #[serde(with = "crate::seconds")]
    pub duration: Duration,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub context: Option<AccuracyContext>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pixels: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outcomes: Option<Outcomes>,
    /// The mIoU, for the method `segmentation` only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub segmentation: Option<Segmentation>,
    /// For the method `linear` only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub test: Option<HeadTest>,
}

/// What is needed to judge a top-1 accuracy.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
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
    /// Returns [`Self::warning`], one if many duplicates were left out, and one if the labels contradict each other.
    pub fn warnings(&self, n_images: u64) -> Vec<String> {
        let mut warnings = Vec::from_iter(self.warning(n_images));
        let n_held_out = n_images.saturating_add(self.n_left_out);
        if share(self.n_left_out, n_held_out) >= MANY_COPIES {
            warnings.push(format!(
                "the accuracy leaves out duplicates: {} of the {n_held_out} held-out images are copies of training images; \
                 m2t data check --duplicates lists them",
                self.n_left_out
            ));
        }
        if share(self.n_in_several_classes, n_images) >= MANY_AMBIGUOUS {
            warnings.push(format!(
                "the accuracy is too low: the labels put {} into several classes; give each image one class",
                crate::counted(self.n_in_several_classes, "image")
            ));
        }
        warnings
    }

    /// Returns a sentence if a blind guess would be measurably more accurate than `top1`.
    pub fn below_chance(&self, top1: f64) -> Option<String> {
        (top1 + 2.0 * self.standard_error < self.largest_class_share).then(|| {
            format!(
                "the accuracy is below the {:.1} % of always guessing the largest class; hint: check that both sets label their \
                 images alike",
                100.0 * self.largest_class_share
            )
        })
    }

    /// Whether pretraining has seen most of the `n_images` held-out images.
    pub fn is_mostly_trained_on(&self, n_images: u64) -> bool {
        self.n_also_trained > n_images / 2
    }

    /// Returns a sentence if so many of the `n_images` held-out images are copies that their accuracy means little.
    pub fn warning(&self, n_images: u64) -> Option<String> {
        let n_counted = self.n_copies.saturating_sub(self.n_left_out);
        let warning = too_high("accuracy", n_counted, n_images)?;
        Some(warning + ", or give the frames of each clip a folder below their class")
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

/// Returns the context as the end of a sentence about an accuracy; nothing if it is unknown.
pub fn context_clause(context: Option<AccuracyContext>) -> String {
    context.map_or_else(String::new, |context| format!("; {context}"))
}

impl Evaluation {
    /// Returns the encoder for people, such as `pretrained weights at 224 pixels`. `result` is the run's
    /// [`crate::Recipe::result_name`].
    pub fn encoder_name(&self, result: &str) -> String {
        encoder_name(self.encoder, self.pixels, result)
    }

    pub fn top1(&self) -> f64 {
        share(self.n_correct, self.n_classified())
    }

    pub fn top5(&self) -> f64 {
        share(self.n_correct5, self.n_classified())
    }

    /// Returns method, result and context for a log.
    pub fn summary(&self) -> String {
        let n = self.n_images;
        match &self.segmentation {
            Some(masks) => format!("{masks} on {n} held-out images{}", masks.context_clause()),
            None => format!(
                "{} {:.2} % of {n} held-out images{}{}",
                self.method,
                100.0 * self.top1(),
                self.test.as_ref().map_or_else(String::new, HeadTest::clause),
                context_clause(self.context)
            ),
        }
    }

    fn n_classified(&self) -> u64 {
        self.segmentation
            .as_ref()
            .map_or(self.n_images, |masks| masks.n_pixels)
    }
}

fn encoder_name(encoder: EncoderKind, pixels: Option<u32>, result: &str) -> String {
    match (encoder, pixels) {
        (EncoderKind::Teacher, _) => result.to_owned(),
        (EncoderKind::Untouched, Some(pixels)) => format!("pretrained weights at {pixels} pixels"),
        (EncoderKind::Frozen, _) => "frozen teacher".to_owned(),
        _ => encoder.to_string(),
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
    self.encoder_name("teacher"), 100.0 * top1, context_clause(*context)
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
}

impl EvaluationLine {
    /// Whether the annotations may not mean what they were taken for, or many held-out images are copies of training images.
    pub fn has_doubtful_masks(&self) -> bool {
        let masks = self.segmentation.as_ref();
        masks.is_some_and(|masks| {
            !masks.caveats.is_empty() || share(masks.n_copies, self.n_images) >= MANY_COPIES
        })
    }

    /// See [`AccuracyContext::has_doubtful_classes`].
    pub fn has_doubtful_classes(&self) -> bool {
        self.context.is_some_and(|context| context.has_doubtful_classes)
    }

    /// Whether m2t warns that the score may mean nothing, so that it can neither refuse an encoder nor excuse one.
    pub fn is_doubtful(&self) -> bool {
        let has_copies = self
            .context
            .is_some_and(|context| context.warning(self.n_images).is_some());
        has_copies || self.has_doubtful_classes() || self.has_doubtful_masks()
    }

    pub fn new(
        evaluation: &Evaluation,
        (epoch, generation): (u64, Generation),
        settings: KnnSettings,
    ) -> Self {
        Self {
            step: evaluation.step,
            epoch,
            generation,
            encoder: evaluation.encoder,
            method: evaluation.method,
            top1: evaluation.top1(),
            top5: evaluation.top5(),
            n_correct: evaluation.n_correct,
            n_correct5: evaluation.n_correct5,
            n_images: evaluation.n_images,
            n_memory: evaluation.n_memory,
            seconds: evaluation.duration.as_secs_f64(),
            settings: (evaluation.method == Method::Knn).then_some(settings),
            context: evaluation.context,
            pixels: evaluation.pixels,
            outcomes: evaluation.outcomes.clone(),
            segmentation: evaluation.segmentation.clone(),
            test: evaluation.test.clone(),
        }
    }

    /// See [`Evaluation::encoder_name`].
    pub fn encoder_name(&self, result: &str) -> String {
        encoder_name(self.encoder, self.pixels, result)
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

    /// Returns what duplicates among the images do to [`Self::score`].
    pub fn warnings(&self) -> Vec<String> {
        match &self.segmentation {
            Some(masks) => Vec::from_iter(masks.warning(self.n_images)),
            None => self
                .context
                .map_or_else(Vec::new, |context| context.warnings(self.n_images)),
        }
    }

    /// Whether both come from the same images and settings. No others may be ranked or subtracted.
    pub fn is_comparable(&self, other: &Self) -> bool {
        let setting = |line: &Self| (line.method, line.n_images, line.n_memory, line.settings);
        let both = self.outcomes.as_ref().zip(other.outcomes.as_ref());
        let masks = self.segmentation.as_ref().zip(other.segmentation.as_ref());
        setting(self) == setting(other)
            && masks.is_none_or(|(own, others)| are_same_images(&own.images, &others.images))
            && both.is_none_or(|(own, others)| are_same_images(&own.images, &others.images))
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
    fn shares_are_of_all_images_and_only_neighbours_have_settings() {
        let mut evaluation = Evaluation {
            step: Step(53),
            encoder: EncoderKind::Teacher,
            method: Method::Knn,
            n_images: 372,
            n_correct: 93,
            n_correct5: 186,
            n_memory: 3409,
            duration: Duration::from_millis(1500),
            context: None,
            pixels: None,
            outcomes: None,
            segmentation: None,
            test: None,
        };
        let settings = KnnSettings {
            k: 20,
            temperature: 0.07,
        };
        let line = EvaluationLine::new(&evaluation, (1, Generation(2)), settings);
        assert_eq!((line.top1, line.top5, line.seconds), (0.25, 0.5, 1.5));
        assert_eq!(line.to_string(), "teacher knn 25.00 % (93 of 372 images)");
        let text = serde_json::to_string(&line).unwrap();
        assert!(
            text.starts_with(r#"{"step":53,"epoch":1,"generation":2,"encoder":"teacher","method":"knn""#),
            "{text}"
        );
        assert_eq!(serde_json::from_str::<EvaluationLine>(&text).unwrap(), line);

        evaluation.method = Method::Linear;
        let line = EvaluationLine::new(&evaluation, (1, Generation(2)), settings);
        assert_eq!(line.settings, None);
        evaluation.n_images = 0;
        assert_eq!(evaluation.top1(), 0.0);
    }
}
