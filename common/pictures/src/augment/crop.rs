//! Choice of the crop, as in torchvision's `RandomResizedCrop.get_params`.

use m2t_common::recipe::random::RandomStream;
use m2t_common::recipe::{Augment, Windows};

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
    pub(super) fn draw(augment: &Augment, size: (u32, u32), stream: &mut RandomStream) -> Self {
        Self::draw_fitting(augment, size, stream).unwrap_or_else(|| Self::centred(augment.crop_ratio, size))
    }

    /// Returns all of a picture of this width and height.
    pub fn whole((width, height): (u32, u32)) -> Self {
        Self {
            top: 0,
            left: 0,
            height,
            width,
        }
    }

    /// Whether most views of such a picture are the same centre, which leaves out more than a tenth of it.
    pub fn mostly_falls_back(augment: &Augment, size: (u32, u32)) -> bool {
        let centred = Self::centred(augment.crop_ratio, size);
        let is_partial = 10 * centred.width < 9 * size.0 || 10 * centred.height < 9 * size.1;
        let mut stream = RandomStream::new("fallbacks", &[]);
        let draws = std::iter::repeat_with(|| Self::draw_fitting(augment, size, &mut stream));
        let has_windows = augment.windows != Windows::None;
        is_partial && !has_windows && draws.take(100).flatten().count() < 50
    }

    fn draw_fitting(
        augment: &Augment,
        (width, height): (u32, u32),
        stream: &mut RandomStream,
    ) -> Option<Self> {
        let area = f64::from(width) * f64::from(height);
        let [narrow, wide] = augment.crop_ratio;

        for _ in 0..Self::TRIES {
            let target = area * stream.uniform(augment.crop_area[0], augment.crop_area[1]);
            let ratio = stream.uniform(narrow.ln(), wide.ln()).exp();
            let w = (target * ratio).sqrt().round_ties_even() as u32;
            let h = (target / ratio).sqrt().round_ties_even() as u32;
            if (1..=width).contains(&w) && (1..=height).contains(&h) {
                return Some(Self {
                    top: stream.below((height - h + 1).into()) as u32,
                    left: stream.below((width - w + 1).into()) as u32,
                    height: h,
                    width: w,
                });
            }
        }
        None
    }

    pub(super) fn centred([narrow, wide]: [f64; 2], (width, height): (u32, u32)) -> Self {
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
