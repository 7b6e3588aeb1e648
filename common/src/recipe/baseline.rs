//! The image sizes at which pretrained weights are good. A run trains at such a size, and is compared with them there.

use super::{EncoderStatistics, InitialBlocks, InitialFilters, Recipe, TeacherNormKind, View, WeightsOrigin};
use crate::network::Stem;

/// The size for which nearly all published ResNets were made.
pub const USUAL_PIXELS: u32 = 224;
/// The size for which a ResNet with a small stem is usually made.
const SMALL_PIXELS: u32 = 32;
/// Detectors state larger sizes, at which a chunk of an evaluation needs many gigabytes.
pub(super) const MOST_PIXELS: u32 = 448;
/// A ResNet's last stage has one position for so many pixels.
pub(super) const STRIDE: u32 = 32;
/// Small images gain up to this enlargement: ImageNet's ResNet-18 is best on CIFAR-10 at 128 pixels.
const MOST_ENLARGEMENT: u32 = 4;

impl Recipe {
    /// Training images from which a randomly initialised encoder gets its statistics.
    pub const CALIBRATION_IMAGES: u64 = 2048;
    /// Weight of a batch in the running statistics of a BatchNorm, as in PyTorch.
    pub const RUNNING_MOMENTUM: f64 = 0.1;

    /// Whether the run began with pretrained weights. A recipe without their image size shows that only by its statistics.
    pub fn is_from_weights(&self) -> bool {
        self.run.weights_pixels > 0 || self.training.warm_start.encoder_statistics == EncoderStatistics::Fixed
    }

    /// Whether step 0 is evaluated with BatchNorm statistics of the data. Cosine filters and Dirac blocks only work with those, and
    /// the first steps would bring them without learning anything, which must not count as a gain. The same may hold for
    /// random weights from another library.
    pub fn calibrates_baseline(&self) -> bool {
        let training = &self.training;
        let is_structured = training.initial_filters == InitialFilters::Cosine
            || training.initial_blocks == InitialBlocks::Dirac;
        (is_structured || self.origin() == WeightsOrigin::Untrained)
            && training.linear.is_none()
            && !self.is_from_weights()
            && self.model.has_batch_norm()
    }

    /// Returns the views from which the run's result takes its BatchNorm statistics, each with its number. Those alone may make it
    /// more accurate, so step 0 is evaluated with them too. There are none if new statistics leave its features as they are.
    pub fn views_of_statistics(&self) -> Vec<(usize, View)> {
        let follows_views = self.training.warm_start.encoder_statistics == EncoderStatistics::Batch;
        if !follows_views || !self.model.has_batch_norm() || self.training.linear.is_some() {
            return Vec::new();
        }

        // A momentum teacher sees only the large views. In a student, each kind counts alike.
        let mut groups = self.view_groups();
        if self.method().has_momentum_teacher() {
            groups.truncate(1);
        }
        let views = self.views();
        let numbers = groups.into_iter().flat_map(|group| group.numbers.cycle().take(2));
        // A distillation has only the first view.
        numbers
            .filter_map(|number| Some((number, views.get(number)?.clone())))
            .collect()
    }

    /// Whether the encoder's learning rates up to `step` can add up to more than rounding. A branch may have had other rates.
    pub fn can_have_moved_encoder(&self, step: crate::Step) -> bool {
        let own = &self.training.warm_start;
        let n_steps = step.0.saturating_sub(own.frozen_steps) as f64;
        let has_rates =
            self.peak_learning_rate() * own.encoder_lr_share * n_steps >= 1e-5 && own.frozen_share < 1.0;
        has_rates
            || self
                .history
                .as_ref()
                .is_some_and(|history| !history.changes.is_empty())
    }

    /// Returns the weight of an early step's batch in the running statistics of the run's result.
    pub fn statistics_rate(&self) -> f64 {
        match self.training.teacher_norm {
            TeacherNormKind::Momentum if self.method().has_momentum_teacher() => {
                self.training.statistics_momentum
            }
            _ => Self::RUNNING_MOMENTUM,
        }
    }

    /// Returns the sizes at which the pretrained weights are evaluated beside the run's own.
    pub fn baseline_sizes(&self) -> Vec<u32> {
        let pixels = self.training.pixels;
        let wanted = other_sizes(pixels, self.run.weights_pixels).into_iter();
        let admitted = wanted.map(|size| self.model.nearest_size(size)).filter(|size| {
            *size != pixels
                && (self.origin() != WeightsOrigin::EarlierRun || *size == self.run.weights_pixels)
        });

        let mut sizes = Vec::new();
        for size in admitted {
            if !sizes.contains(&size) {
                sizes.push(size);
            }
        }
        sizes
    }
}

/// Returns the value of `run.weights_pixels` for weights whose source states this size, or none.
pub fn weights_pixels(stated: Option<u32>, stem: Stem) -> u32 {
    match (stated, stem) {
        (Some(stated), _) => stated.clamp(8, MOST_PIXELS),
        (None, Stem::Imagenet) => USUAL_PIXELS,
        (None, Stem::Small) => SMALL_PIXELS,
    }
}

/// Returns the size at which weights made for `weights_pixels` are expected to be best on images of this `side`.
pub fn suited_pixels(weights_pixels: u32, side: u32) -> u32 {
    let enlarged = side.clamp(1, 4096) * MOST_ENLARGEMENT;
    enlarged.next_multiple_of(STRIDE).min(weights_pixels)
}

/// Returns the weights' own size unless it is the run's, and one between if the two are far apart. Weights are best on
/// small images at about half their size, so that is added unless the run is as small.
pub(super) fn other_sizes(pixels: u32, weights_pixels: u32) -> Vec<u32> {
    // No recipe has smaller images.
    if weights_pixels < 8 {
        return Vec::new();
    }

    let smaller = pixels.min(weights_pixels);
    let larger = pixels.max(weights_pixels);
    let half = (weights_pixels / 2).next_multiple_of(STRIDE);
    let between = pixels.midpoint(weights_pixels) / STRIDE * STRIDE;

    let sizes = [
        (half < smaller).then_some(half),
        (larger / 2 >= smaller && between > smaller).then_some(between),
        (weights_pixels != pixels).then_some(weights_pixels),
    ];
    sizes.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weights_are_evaluated_at_their_size_and_between_distant_sizes() {
        for (pixels, weights_pixels, expected) in [
            (64, 0, &[][..]),
            (224, 224, &[128]),
            (160, 224, &[128, 224]),
            (32, 32, &[]),
            (128, 224, &[224]),
            (64, 224, &[128, 224]),
            (32, 224, &[128, 224]),
            (224, 64, &[32, 128, 64]),
            (16, 32, &[32]),
        ] {
            assert_eq!(other_sizes(pixels, weights_pixels), expected);
        }
    }

    #[test]
    fn the_statistics_come_from_the_views_that_a_method_has() {
        use crate::recipe::resolve::{RecipeSource, resolve};

        for (toml, expected) in [
            ("views.small = 2", &[0, 1][..]),
            ("views.small = 2\nloss = 'simclr'", &[0, 1, 2, 3]),
            ("distill.pixels = 224", &[0]),
        ] {
            let recipe = resolve(RecipeSource::Experiment { name: "x", toml }, &[], None).unwrap();
            let numbers = recipe.views_of_statistics().into_iter().map(|(number, _)| number);
            assert_eq!(Vec::from_iter(numbers), expected, "{toml}");
        }
    }
}
