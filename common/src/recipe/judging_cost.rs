//! What evaluations, measures and a frozen teacher cost, in units of the time that training on one image takes.

use super::calendar::Calendar;
use super::facts::Situation;
use super::{EvaluationMode, Model, Recipe, TrainingPlan, baseline};

/// A pass without gradients takes about this share of the time of the average pass in training.
const INFERENCE_SHARE: f64 = 0.72;
/// The same for a frozen teacher.
const TEACHER_SHARE: f64 = 0.9;
/// Decoding a pixel takes as long as so many multiply-adds.
const DECODING_A_PIXEL: f64 = 600.0;

/// Fitting a probe to one mask, or predicting one, takes as long as so many multiply-adds.
const PROBING_A_MASK: f64 = 6e8;

/// What decides the costs.
pub(super) struct Judged<'a> {
    pub(super) model: &'a Model,
    /// Of training on one image.
    pub(super) work: f64,
    pub(super) pixels: u32,
    /// The value of `run.weights_pixels`.
    pub(super) weights_pixels: u32,
    /// Multiply-adds of the frozen teacher, if the run distils; 0 for a file of features.
    pub(super) teacher: Option<f64>,
    /// Typical length of the images' shorter side.
    pub(super) side: u32,
    pub(super) reduce_to: u32,
}

/// The costs of embedding one image.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct JudgingCost {
    /// With one encoder, at the run's size.
    pub(super) pass: f64,
    /// At step 0: at the run's size and those of the baselines. Student and teacher are then equal, and share a pass.
    pub(super) start: f64,
    /// With the frozen teacher; 0 without one.
    pub(super) teacher: f64,
    /// Of the probe on its feature map.
    pub(super) probe: f64,
}

impl Recipe {
    /// Returns the cost of all evaluations and measures of a run. `labelled` are the numbers of training and held-out
    /// images that there are, and `side` is the typical length of their shorter side.
    pub fn judging_cost(&self, plan: &TrainingPlan, labelled: [u64; 2], side: u32) -> f64 {
        let run = &self.run;
        let cost = self.cost_of_an_image(side);
        let calendar = Calendar::new(self, plan);

        let n_measured = plan.sampler.n_samples.min(run.measured_images.into());
        let measures = ((1 + calendar.n_measurements()) * n_measured) as f64 * cost.pass
            + f64::from(run.compared_images) * (cost.start + calendar.n_comparisons() as f64 * cost.pass);

        let [n_training, n_held_out] = match run.evaluate {
            EvaluationMode::Off => [0, 0],
            EvaluationMode::Light => [
                labelled[0].min(run.light_training_images),
                labelled[1].min(run.light_held_out_images),
            ],
            EvaluationMode::Full => labelled,
        };
        let n_passes = calendar.n_evaluations() * (1 + u64::from(run.evaluate_student));
        let encoders = (n_training + n_held_out) as f64 * (cost.start + n_passes as f64 * cost.pass);

        // The teacher's features of training images are cached.
        let n_new = if run.evaluates_within_data() {
            0
        } else {
            n_held_out
        };
        let n_calibrating = self.n_calibrating(plan.sampler.n_samples, n_training + n_held_out);
        measures + encoders + n_calibrating as f64 * cost.pass + n_new as f64 * cost.teacher
    }

    /// Returns the passes that the calibrated baselines add to the first evaluation, which has `n_labelled` images.
    pub(super) fn n_calibrating(&self, n_samples: u64, n_labelled: u64) -> u64 {
        if self.run.evaluate == EvaluationMode::Off {
            return 0;
        }

        let n_images = |n_views: u64| (n_views * n_samples).min(Self::CALIBRATION_IMAGES);
        let n_views = self.views_of_statistics().len() as u64;
        n_images(self.calibrates_baseline().into()) + n_images(n_views) + n_views.min(1) * n_labelled
    }

    /// Returns the cost of all evaluations on masks.
    pub fn mask_cost(&self, plan: &TrainingPlan, situation: &Situation) -> f64 {
        if !self.run.evaluate_masks {
            return 0.0;
        }

        let [start, later] = self
            .cost_of_an_image(situation.side)
            .of_masks(situation.data.n_annotated);
        start + Calendar::new(self, plan).n_evaluations() as f64 * later
    }

    /// Returns the cost of the frozen teacher's features of the images that the run trains on; 0 without such a teacher.
    pub fn teaching_cost(&self, plan: &TrainingPlan, situation: &Situation) -> f64 {
        let per_image = situation.data.windows_per_image(self.augment.windows);
        let n_targets = plan.sampler.n_samples as f64 * per_image;
        let n_seen = plan.schedule.total_steps.saturating_mul(self.global_batch());
        n_targets.min(n_seen as f64) * self.cost_of_an_image(situation.side).teacher
    }

    fn cost_of_an_image(&self, side: u32) -> JudgingCost {
        // A frozen teacher stays in float32.
        let slowness = if self.training.dtype.is_mixed() { 2.0 } else { 1.0 };
        JudgingCost::of(&Judged {
            model: &self.model,
            work: self.work(),
            pixels: self.training.pixels,
            weights_pixels: self.run.weights_pixels,
            teacher: self
                .training
                .distill
                .as_ref()
                .map(|_| slowness * self.inputs.teacher_multiply_adds),
            side,
            reduce_to: self.images.reduce_to,
        })
    }
}

impl JudgingCost {
    /// Returns the costs of the first evaluation on masks, and of a later one. A cross-validation sees each image twice.
    pub(super) fn of_masks(self, n_annotated: u64) -> [f64; 2] {
        let n_seen = n_annotated
            .saturating_mul(2)
            .min(super::RunConfig::MOST_MASKS.iter().sum());
        [self.start + self.teacher, self.pass].map(|pass| n_seen as f64 * (pass + self.probe))
    }

    pub(super) fn of(judged: &Judged<'_>) -> Self {
        let Judged { model, pixels, .. } = *judged;
        let side = judged.side / super::ImageRules::reduction_factor(judged.reduce_to, judged.side);
        let decoding = DECODING_A_PIXEL * f64::from(side).powi(2);
        let training = judged.work + decoding;
        let pass_at = |size| (INFERENCE_SHARE * model.work(size) + decoding) / training;
        let of_teacher = |multiply_adds| (TEACHER_SHARE * multiply_adds + decoding) / training;

        let others = baseline::other_sizes(pixels, judged.weights_pixels);
        Self {
            pass: pass_at(pixels),
            probe: PROBING_A_MASK / training,
            start: pass_at(pixels) + others.into_iter().map(pass_at).sum::<f64>(),
            teacher: judged.teacher.filter(|cost| *cost > 0.0).map_or(0.0, of_teacher),
        }
    }
}
