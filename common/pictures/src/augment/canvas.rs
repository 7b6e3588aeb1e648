//! The picture on which a view is rendered. Each thread reuses one, so that rendering allocates no memory.

use m2t_common::recipe::Augment;

use super::color::Planes;
use super::resize::{AxisResize, Resizer};
use super::{BoxFilter, CropBox, Jitter, blur, color, hue};
use crate::decode::Image;
use crate::simd::{SimdLevel, kernel};

/// A square RGB picture. Operations change it in place, in 8 bits.
pub struct Canvas {
    side: u32,
    pub normalization: Normalization,
    /// The processor's instructions. They do not change the pictures.
    pub(super) level: SimdLevel,
    planes: Vec<u8>,
    blur: blur::Buffers,
    resizer: Resizer,
}

impl Canvas {
    pub fn new(pixels: u32, normalization: Normalization) -> Self {
        Self {
            side: pixels,
            normalization,
            level: SimdLevel::best(),
            planes: vec![0; 3 * (pixels as usize).pow(2)],
            blur: blur::Buffers::default(),
            resizer: Resizer::default(),
        }
    }

    /// Changes the size of the next picture.
    pub fn set_side(&mut self, pixels: u32) {
        self.side = pixels;
        self.planes.resize(3 * (pixels as usize).pow(2), 0);
    }

    /// Returns the red, green and blue plane, each row by row.
    pub fn planes(&self) -> &[u8] {
        &self.planes
    }

    /// Starts with a part of `image`, resized as if it had been cut out first: pixels outside do not count.
    pub(super) fn resized_crop(&mut self, image: &Image, part: CropBox) {
        let columns = part.left..part.left + part.width;
        let rows = part.top..part.top + part.height;
        assert!(
            columns.end <= image.width && rows.end <= image.height && part.width > 0 && part.height > 0,
            "the crop lies within the image it was drawn for"
        );

        let side = u64::from(self.side);
        let whole = |from| AxisResize {
            from,
            to: side,
            kept: 0..side,
        };
        self.resize(image, &whole(columns), &whole(rows));
    }

    /// Starts with the centre of a part of `image`, resized so that its shorter side is 256/224 of the canvas. Pixels
    /// beside the centre count, as if the whole part had been resized and then cropped.
    pub(super) fn resized_center(
        &mut self,
        image: &Image,
        part: CropBox,
        framing: m2t_common::recipe::Framing,
    ) {
        let side = u64::from(self.side);
        let short = framing.resized_side(self.side);
        let centre = |start: u32, old: u32| {
            let shorter = if framing.is_squeezed {
                old
            } else {
                part.width.min(part.height)
            };
            let new = short * u64::from(old) / u64::from(shorter);
            let first = ((new - side) as f64 / 2.0).round_ties_even() as u64;
            AxisResize {
                from: start..start + old,
                to: new,
                kept: first..first + side,
            }
        };

        self.resize(
            image,
            &centre(part.left, part.width),
            &centre(part.top, part.height),
        );
    }

    /// Returns all of `image`, resized and normalised: `[3, height, width]`. The canvas is then undefined until the next view.
    pub fn whole_view(&mut self, image: &Image, height: u32, width: u32) -> Vec<f32> {
        let whole = |from: u32, to: u32| AxisResize {
            from: 0..from,
            to: to.into(),
            kept: 0..to.into(),
        };
        let mut view = vec![0.0; 3 * height as usize * width as usize];
        self.planes.resize(view.len(), 0);
        self.resize(image, &whole(image.width, width), &whole(image.height, height));
        self.write_normalized(&mut view);

        self.set_side(self.side);
        view
    }

    fn resize(&mut self, image: &Image, columns: &AxisResize, rows: &AxisResize) {
        let planes = split(&mut self.planes);
        self.resizer.resize(self.level, image, [columns, rows], planes);
    }

    /// Fills a part with the colour that normalisation subtracts.
    pub(super) fn cover(&mut self, part: CropBox) {
        for (plane, scale) in split(&mut self.planes).into_iter().zip(self.normalization.0) {
            for row in part.top..part.top + part.height {
                let start = (row * self.side + part.left) as usize;
                plane[start..][..part.width as usize].fill(scale.mean.round() as u8);
            }
        }
    }

    pub(super) fn jitter(&mut self, operation: Jitter) {
        let level = self.level;
        let planes = &mut self.planes;
        match operation {
            Jitter::Brightness(factor) => color::blend_with_constant(level, planes, 0, factor as f32),
            Jitter::Contrast(factor) => color::contrast(level, split(planes), factor as f32),
            Jitter::Saturation(factor) => color::saturation(level, split(planes), factor as f32),
            Jitter::Hue(turn) => hue::turn(level, split(planes), turn),
        }
    }

    pub(super) fn gaussian_blur(&mut self, sigma: f64) {
        let filter = BoxFilter::for_sigma(sigma as f32);
        let side = self.side as usize;
        if !filter.is_identity() {
            blur::gaussian(self.level, &mut self.planes, side, &filter, &mut self.blur);
        }
    }

    pub(super) fn grayscale(&mut self) {
        color::grayscale(self.level, split(&mut self.planes));
    }

    pub(super) fn flip(&mut self) {
        for row in self.planes.chunks_exact_mut(self.side as usize) {
            row.reverse();
        }
    }

    pub(super) fn flip_vertically(&mut self) {
        let side = self.side as usize;
        for plane in split(&mut self.planes) {
            let (upper, lower) = plane.split_at_mut(side / 2 * side);
            for (above, below) in upper.chunks_exact_mut(side).zip(lower.rchunks_exact_mut(side)) {
                above.swap_with_slice(below);
            }
        }
    }

    /// Turns the picture counter-clockwise by 0 to 3 quarters.
    pub(super) fn turn(&mut self, quarters: u8) {
        if quarters % 2 == 1 {
            self.transpose();
        }
        if matches!(quarters, 1 | 2) {
            self.flip_vertically();
        }
        if matches!(quarters, 2 | 3) {
            self.flip();
        }
    }

    fn transpose(&mut self) {
        let side = self.side as usize;
        for plane in split(&mut self.planes) {
            for row in 0..side {
                for column in 0..row {
                    plane.swap(row * side + column, column * side + row);
                }
            }
        }
    }

    pub(super) fn solarize(&mut self, threshold: u8) {
        color::solarize(self.level, &mut self.planes, threshold);
    }

    /// Writes `[3, pixels, pixels]`, each channel minus its mean and over its standard deviation.
    pub fn write_normalized(&self, out: &mut [f32]) {
        assert_eq!(out.len(), self.planes.len(), "a number for each level");
        let n = self.planes.len() / 3;
        let planes = out.chunks_exact_mut(n).zip(self.planes.chunks_exact(n));
        for ((out, plane), scale) in planes.zip(self.normalization.0) {
            normalize(self.level, out, plane, scale);
        }
    }
}

kernel! {
    fn normalize(out: &mut [f32], plane: &[u8], scale: ChannelScale) {
        for (out, value) in out.iter_mut().zip(plane) {
            *out = scale.normalized(*value);
        }
    }
}

fn split(planes: &mut [u8]) -> Planes<'_> {
    let n = planes.len() / 3;
    let (r, rest) = planes.split_at_mut(n);
    let (g, b) = rest.split_at_mut(n);
    [r, g, b]
}

/// Normalisation of a channel: `(level - mean) * per_level`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ChannelScale {
    pub mean: f32,
    pub per_level: f32,
}

impl ChannelScale {
    #[inline(always)]
    pub fn normalized(self, level: u8) -> f32 {
        (f32::from(level) - self.mean) * self.per_level
    }
}

/// Normalisation of the red, green and blue values of a view.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Normalization(pub [ChannelScale; 3]);

impl Default for Normalization {
    /// Returns ImageNet's.
    fn default() -> Self {
        Self::of(&Augment::default())
    }
}

impl Normalization {
    /// Maps a level v to (v/255 − mean)/std, up to one rounding.
    pub fn of(augment: &Augment) -> Self {
        let single = |value: f64| f64::from(value as f32);
        Self([0, 1, 2].map(|channel| ChannelScale {
            mean: (255.0 * single(augment.mean[channel])) as f32,
            per_level: (1.0 / (255.0 * single(augment.std[channel]))) as f32,
        }))
    }
}
