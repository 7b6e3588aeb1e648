//! Choice of the crop, as in torchvision's `RandomResizedCrop.get_params`.

use m2t_common::recipe::Augment;
use m2t_common::recipe::random::RandomStream;

/// A non-empty rectangle within a picture, in pixels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CropBox {
    pub top: u32,
    pub left: u32,
    pub height: u32,
    pub width: u32,
}

impl CropBox {
    const TRIES: usize = 10;

    /// Area uniform, ratio log-uniform. After ten misfits, the largest centred box with an allowed ratio.
    pub(super) fn draw(augment: &Augment, (width, height): (u32, u32), stream: &mut RandomStream) -> Self {
        let area = f64::from(width) * f64::from(height);
        let [narrow, wide] = augment.crop_ratio;

        for _ in 0..Self::TRIES {
            let target = area * stream.uniform(augment.crop_area[0], augment.crop_area[1]);
            let ratio = stream.uniform(narrow.ln(), wide.ln()).exp();
            let w = (target * ratio).sqrt().round_ties_even() as u32;
            let h = (target / ratio).sqrt().round_ties_even() as u32;
            if (1..=width).contains(&w) && (1..=height).contains(&h) {
                return Self {
                    top: stream.below((height - h + 1).into()) as u32,
                    left: stream.below((width - w + 1).into()) as u32,
                    height: h,
                    width: w,
                };
            }
        }

        let ratio = f64::from(width) / f64::from(height);
        let rounded = |side: f64| (side.round_ties_even() as u32).max(1);
        let (w, h) = if ratio < narrow {
            (width, rounded(f64::from(width) / narrow).min(height))
        } else if ratio > wide {
            (rounded(f64::from(height) * wide).min(width), height)
        } else {
            (width, height)
        };

        Self {
            top: (height - h) / 2,
            left: (width - w) / 2,
            height: h,
            width: w,
        }
    }
}
