//! `initial_filters = "cosine"`: the first convolution starts as a part of the discrete cosine transform.
//!
//! Random filters all respond mostly to a patch's mean colour, because that has most of its variance. The responses of cosine
//! filters are nearly uncorrelated in photographs, so the BatchNorm after them whitens the patch and brings out its edges.

use std::f64::consts::PI;

use itertools::iproduct;
use tch::Tensor;

/// A larger kernel gets zeros around the filter. Wider filters lose the detail of small images.
const MAX_SIDE: i64 = 5;
/// The side of the squares into which a ViT's patch is divided, and the number of filters that each gets.
const TILE: i64 = 4;
const N_TILE_FILTERS: usize = 12;
/// The length of the filter for a tile's mean brightness.
const TILE_GAIN: f64 = 0.12;
/// Brightness, red against blue, and green against magenta.
const COLOURS: [Colour; 3] = [
    Colour {
        rgb: [1.0, 1.0, 1.0],
        priority: 1.0,
    },
    Colour {
        rgb: [1.0, 0.0, -1.0],
        priority: 0.15,
    },
    Colour {
        rgb: [1.0, -2.0, 1.0],
        priority: 0.1,
    },
];

#[derive(Clone, Copy)]
struct Colour {
    rgb: [f64; 3],
    /// The colour's share of the filters is roughly proportional to this.
    priority: f64,
}

struct Filter {
    colour: Colour,
    /// Half periods across the filter.
    vertical: i64,
    horizontal: i64,
}

/// Overwrites the filters of `weight` [C, 3, k, k], lowest frequencies first. Each comes with both signs, so that the activation
/// loses nothing. If the layer is wider than that, its other filters stay as they are.
pub(super) fn fill(weight: &Tensor) {
    let kernel = weight.size()[2];
    let side = kernel.min(MAX_SIDE);
    let margin = (kernel - side) / 2;

    let filters = filters(side);
    for (mut row, (filter, sign)) in weight.unbind(0).into_iter().zip(iproduct!(&filters, [1.0, -1.0])) {
        let values = Tensor::from_slice(&filter.values(side)).view([3, side, side]) * sign;
        row.copy_(&values.constant_pad_nd([margin; 4]));
    }
}

/// Overwrites the first filters of a ViT's patch embedding [D, 3, p, p]. Each has one filter at one tile of the patch. No
/// BatchNorm follows, so the filters themselves make up for the smaller variance of high frequencies and of colours.
pub(super) fn fill_patches(weight: &Tensor) {
    let patch = weight.size()[2];
    let starts = (0..patch / TILE).map(|number| number * TILE);
    let filters = filters(TILE);
    let places = iproduct!(&filters[..N_TILE_FILTERS], starts.clone(), starts);

    for (mut row, (filter, top, left)) in weight.unbind(0).into_iter().zip(places) {
        let gain = TILE_GAIN * (filter.squared_frequency() + 1.0) / filter.colour.priority.sqrt();
        let values = Tensor::from_slice(&filter.values(TILE)).view([3, TILE, TILE]) * gain;
        row.copy_(&values.constant_pad_nd([left, patch - left - TILE, top, patch - top - TILE]));
    }
}

/// Returns all filters of this side, lowest frequencies first.
fn filters(side: i64) -> Vec<Filter> {
    let all = iproduct!(COLOURS, 0..side, 0..side);
    let mut filters = Vec::from_iter(all.map(|(colour, vertical, horizontal)| Filter {
        colour,
        vertical,
        horizontal,
    }));
    filters.sort_by(|a, b| a.order().total_cmp(&b.order()));
    filters
}

impl Filter {
    fn order(&self) -> f64 {
        (self.squared_frequency() + 0.1) / self.colour.priority
    }

    fn squared_frequency(&self) -> f64 {
        (self.vertical.pow(2) + self.horizontal.pow(2)) as f64
    }

    /// Returns [3, side, side] at unit length, which is about the length of a trained filter.
    fn values(&self, side: i64) -> Vec<f32> {
        let mut values = Vec::new();
        for (channel, y, x) in iproduct!(self.colour.rgb, 0..side, 0..side) {
            values.push(channel * wave(self.vertical, y, side) * wave(self.horizontal, x, side));
        }

        let length = values.iter().map(|value| value * value).sum::<f64>().sqrt();
        values.iter().map(|value| (value / length) as f32).collect()
    }
}

/// Returns a cosine in whole millionths, because C libraries differ in its last bits.
fn wave(frequency: i64, position: i64, side: i64) -> f64 {
    let angle = PI * frequency as f64 * (position as f64 + 0.5) / side as f64;
    f64::from((angle.cos() * 1e6).round() as i32)
}
