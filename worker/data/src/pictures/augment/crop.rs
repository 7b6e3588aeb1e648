//! Choice of the crop, as in torchvision's `RandomResizedCrop.get_params`, and of the window that it is taken from.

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
    pub(super) fn draw(augment: &Augment, size: (u32, u32), stream: &mut RandomStream) -> Self {
        Self::draw_fitting(augment, size, stream).unwrap_or_else(|| Self::centred(augment.crop_ratio, size))
    }

    /// Returns the part of the picture that both views come from. `key` must therefore not name the view.
    pub(super) fn window(augment: &Augment, (width, height): (u32, u32), key: &[u64]) -> Self {
        let [narrow, wide] = augment.crop_ratio;
        let ratios = if augment.crop_window {
            [narrow.min(1.0), wide.max(1.0)]
        } else {
            [0.0, f64::INFINITY]
        };
        let centred = Self::centred(ratios, (width, height));
        if (centred.width, centred.height) == (width, height) {
            return centred;
        }

        // Its centre is uniform over the picture, and it is pushed inside, so that the ends are not seen far less than the middle.
        let mut stream = RandomStream::new("window", key);
        let mut start = |part: u32, whole: u32| {
            (stream.below(whole.into()) as u32)
                .saturating_sub(part / 2)
                .min(whole - part)
        };
        Self {
            top: start(centred.height, height),
            left: start(centred.width, width),
            ..centred
        }
    }

    /// Draws a crop of this part of a picture.
    pub(super) fn draw_within(self, augment: &Augment, stream: &mut RandomStream) -> Self {
        let crop = Self::draw(augment, (self.width, self.height), stream);
        Self {
            top: self.top + crop.top,
            left: self.left + crop.left,
            ..crop
        }
    }

    /// Whether most views of such a picture are the same centre, which leaves out more than a tenth of it.
    pub(crate) fn mostly_falls_back(augment: &Augment, size: (u32, u32)) -> bool {
        let centred = Self::centred(augment.crop_ratio, size);
        let is_partial = 10 * centred.width < 9 * size.0 || 10 * centred.height < 9 * size.1;
        let mut stream = RandomStream::new("fallbacks", &[]);
        let draws = std::iter::repeat_with(|| Self::draw_fitting(augment, size, &mut stream));
        is_partial && !augment.crop_window && draws.take(100).flatten().count() < 50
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

    fn centred([narrow, wide]: [f64; 2], (width, height): (u32, u32)) -> Self {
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
