//! The augmented views of a picture: [`ViewParameters::draw`] draws the random parameters, and
//! [`ViewParameters::apply`] applies them. The operations are those of the published pipeline, in 8 bits like
//! Pillow and torchvision.
//!
//! The crop is drawn last, because its number of random draws depends on the picture's size. All other
//! parameters therefore depend on the key alone, even if another picture replaces a damaged file.

mod blur;
mod canvas;
mod color;
mod crop;
mod hue;
mod resize;
mod window;

use arrayvec::ArrayVec;
use m2t_common::recipe::random::RandomStream;
use m2t_common::recipe::sampler::Sample;
use m2t_common::recipe::{Augment, Framing, View};

use super::decode::Image;
pub use blur::BoxFilter;
pub use canvas::{Canvas, ChannelScale, Normalization};
pub use crop::CropBox;
pub use window::{Tiles, ViewWindow, WindowKey, is_strip};

/// Width / height of a hole: minimum and maximum.
const HOLE_RATIO: [f64; 2] = [3.0 / 4.0, 4.0 / 3.0];

/// Everything that determines the randomness of a view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ViewKey {
    pub seed: u64,
    pub epoch: u64,
    /// The sample at this position of the batch, even if another picture replaces its file.
    pub sample: Sample,
    /// Its number among the views of the image, from 0.
    pub view: usize,
}

/// One operation of the colour jitter. For the first three, the factor 1 changes nothing.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Jitter {
    /// Factor of the blend with black.
    Brightness(f64),
    /// Factor of the blend with the mean grey.
    Contrast(f64),
    /// Factor of the blend with the greyscale picture.
    Saturation(f64),
    /// Rotation of the hue, as a fraction of a full turn.
    Hue(f64),
}

/// The parameters of one view, in the order in which they are applied.
#[derive(Clone, Debug, PartialEq)]
pub struct ViewParameters {
    pub crop: CropBox,
    /// The part of the resized crop that is covered with the mean colour.
    pub hole: Option<CropBox>,
    /// Operations in random order; empty without jitter.
    pub jitter: ArrayVec<Jitter, 4>,
    /// σ of the Gaussian blur, in pixels of the view.
    pub blur_sigma: Option<f64>,
    pub grayscale: bool,
    pub flip: bool,
    pub vertical_flip: bool,
    /// Counter-clockwise, 0 to 3.
    pub quarter_turns: u8,
    /// Whether values of 128 and more are inverted.
    pub solarize: bool,
}

impl Jitter {
    /// Returns what a rotation by `turn` adds to the 8-bit hue, modulo 256.
    pub fn hue_shift(turn: f64) -> u8 {
        (turn * 255.0) as i32 as u8
    }
}

impl ViewKey {
    pub fn window(self) -> WindowKey {
        WindowKey {
            seed: self.seed,
            epoch: self.epoch,
            sample: self.sample,
        }
    }
}

impl ViewParameters {
    /// `size` is the width and height of the picture.
    pub fn draw(augment: &Augment, size: (u32, u32), key: ViewKey) -> Self {
        Self::draw_within(augment, ViewWindow::of(augment, size, key.window()), key)
    }

    /// Like [`Self::draw`], for a view of any kind.
    pub fn of_view(view: &View, size: (u32, u32), key: ViewKey) -> Self {
        let hole = view.hole_area.map(|crop_area| {
            let mut stream = RandomStream::new("hole", &[key.seed, key.epoch, key.sample.0, key.view as u64]);
            let shape = Augment {
                crop_area,
                crop_ratio: HOLE_RATIO,
                ..view.augment
            };
            CropBox::draw(&shape, (view.pixels, view.pixels), &mut stream)
        });
        Self {
            hole,
            ..Self::draw(&view.augment, size, key)
        }
    }

    pub fn draw_within(augment: &Augment, window: ViewWindow, key: ViewKey) -> Self {
        let view = key.view;
        let numbers = [key.seed, key.epoch, key.sample.0, view as u64];
        let (vertical_flip, quarter_turns) = draw_turn(augment, &numbers);

        let mut stream = RandomStream::new("augment", &numbers);
        let jitter = draw_jitter(augment, &mut stream);
        let blur = stream.chance(augment.blur_p[view % 2]);
        let sigma = stream.uniform(augment.blur_sigma[0], augment.blur_sigma[1]);
        // The fields draw from the stream in the order in which they are written.
        Self {
            jitter,
            blur_sigma: blur.then_some(sigma),
            grayscale: stream.chance(augment.grayscale_p),
            flip: stream.chance(augment.flip_p),
            vertical_flip,
            quarter_turns,
            solarize: stream.chance(augment.solarize_p[view % 2]),
            crop: window.draw_crop(augment, &mut stream),
            hole: None,
        }
    }

    /// Cuts the view into `side` × `side` patches, and returns row by row where their centres lie in its window, as x and y from 0 to 1.
    pub fn patch_centres(&self, window: ViewWindow, side: u32) -> impl Iterator<Item = [f64; 2]> {
        let crop = self.crop;
        let area = window.area;

        (0..side * side).map(move |patch| {
            let [mut x, mut y] =
                [patch % side, patch / side].map(|cell| (f64::from(cell) + 0.5) / f64::from(side));

            // This undoes the stages of `render`, from the last to the first.
            for _ in 0..self.quarter_turns {
                [x, y] = [1.0 - y, x];
            }
            if self.vertical_flip {
                y = 1.0 - y;
            }
            if self.flip {
                x = 1.0 - x;
            }

            [
                (f64::from(crop.left - area.left) + x * f64::from(crop.width)) / f64::from(area.width),
                (f64::from(crop.top - area.top) + y * f64::from(crop.height)) / f64::from(area.height),
            ]
        })
    }

    /// Renders the view on `canvas` in 8 bits. The crop must lie within `image`.
    pub fn render(&self, image: &Image, canvas: &mut Canvas) {
        self.render_watched(image, canvas, |_| ());
    }

    /// Renders only the crop, resized to the canvas, and its hole.
    pub fn crop(&self, image: &Image, canvas: &mut Canvas) {
        canvas.resized_crop(image, self.crop);
        if let Some(hole) = self.hole {
            canvas.cover(hole);
        }
    }

    /// Like [`render`](Self::render), but calls `after` with the name of each stage that ends.
    pub fn render_watched(&self, image: &Image, canvas: &mut Canvas, mut after: impl FnMut(&'static str)) {
        self.crop(image, canvas);
        after("crop");

        for operation in &self.jitter {
            canvas.jitter(*operation);
        }
        after("jitter");

        if let Some(sigma) = self.blur_sigma {
            canvas.gaussian_blur(sigma);
        }
        after("blur");

        if self.grayscale {
            canvas.grayscale();
        }
        if self.flip {
            canvas.flip();
        }
        if self.vertical_flip {
            canvas.flip_vertically();
        }
        canvas.turn(self.quarter_turns);
        if self.solarize {
            canvas.solarize(128);
        }
        after("rest");
    }

    /// Renders the view and writes it, normalised, to `out`: `[3, pixels, pixels]`.
    pub fn apply(&self, image: &Image, canvas: &mut Canvas, out: &mut [f32]) {
        self.render(image, canvas);
        canvas.write_normalized(out);
    }
}

/// Makes the view for evaluation, and writes it, normalised, to `out`: `[3, pixels, pixels]`.
pub fn center_view(image: &Image, framing: Framing, canvas: &mut Canvas, out: &mut [f32]) {
    let whole = CropBox::whole((image.width, image.height));
    center_view_of_part(image, whole, framing, canvas, out);
}

/// Like [`center_view`], as if `part` had been cut out of the image first.
pub fn center_view_of_part(
    image: &Image,
    part: CropBox,
    framing: Framing,
    canvas: &mut Canvas,
    out: &mut [f32],
) {
    canvas.resized_center(image, part, framing);
    canvas.write_normalized(out);
}

/// Draws the vertical flip and the quarter turns from a stream of their own, so that they change no other parameter.
fn draw_turn(augment: &Augment, key: &[u64]) -> (bool, u8) {
    if augment.vertical_flip_p == 0.0 && augment.quarter_turn_p == 0.0 {
        return (false, 0);
    }

    let mut stream = RandomStream::new("turn", key);
    let vertical_flip = stream.chance(augment.vertical_flip_p);
    let is_turned = stream.chance(augment.quarter_turn_p);
    let quarter_turns = if is_turned { stream.below(4) as u8 } else { 0 };
    (vertical_flip, quarter_turns)
}

/// Omits operations without a range: even a hue rotation by 0 would round the colours through HSV.
fn draw_jitter(augment: &Augment, stream: &mut RandomStream) -> ArrayVec<Jitter, 4> {
    let jitter = stream.chance(augment.jitter_p);
    let mut factor = |spread: f64| stream.uniform((1.0 - spread).max(0.0), 1.0 + spread);
    let mut operations = [
        (augment.brightness, Jitter::Brightness(factor(augment.brightness))),
        (augment.contrast, Jitter::Contrast(factor(augment.contrast))),
        (augment.saturation, Jitter::Saturation(factor(augment.saturation))),
        (
            augment.hue,
            Jitter::Hue(stream.uniform(-augment.hue, augment.hue)),
        ),
    ];

    stream.shuffle(&mut operations);
    let applied = |(spread, operation)| (jitter && spread > 0.0).then_some(operation);
    operations.into_iter().filter_map(applied).collect()
}

#[cfg(test)]
mod tests;
