//! The value of `images.reduce_to` at which no view of a run loses detail.

use super::{Framing, Recipe};

/// Images of less than twice this size are not worth a cached copy.
const LEAST_REDUCED: u32 = 256;
/// Reduced sizes are multiples of this, so that similar runs share their caches.
const REDUCED_STEP: u32 = 128;

pub(super) struct ViewSizes {
    pub(super) pixels: u32,
    pub(super) weights_pixels: u32,
    pub(super) crop_area: [f64; 2],
    pub(super) crop_ratio: [f64; 2],
    /// The side of a frozen teacher's images before their crop; 0 without one.
    pub(super) of_teacher: f64,
}

impl ViewSizes {
    pub(super) fn reduced_side(&self) -> u32 {
        let [least_area, _] = self.crop_area;
        let [narrow, wide] = self.crop_ratio;
        let of_crops = f64::from(self.pixels) / (least_area * narrow.min(wide.recip())).sqrt();
        let of_evaluations = f64::from(self.pixels.max(self.weights_pixels)) / Framing::USUAL.crop;

        let needed = of_crops.max(of_evaluations).max(self.of_teacher).round() as u32;
        needed.clamp(LEAST_REDUCED, 8192).next_multiple_of(REDUCED_STEP)
    }
}

impl Recipe {
    /// Returns the `images.reduce_to` that an automatic recipe with these views would have.
    pub fn suited_reduction(&self) -> u32 {
        let teacher = self.training.distill.as_ref();
        let sizes = ViewSizes {
            pixels: self.training.pixels,
            weights_pixels: self.run.weights_pixels,
            crop_area: self.augment.crop_area,
            crop_ratio: self.augment.crop_ratio,
            of_teacher: teacher.map_or(0.0, |teacher| f64::from(teacher.pixels) / teacher.crop),
        };
        sizes.reduced_side()
    }
}
