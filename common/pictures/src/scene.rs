//! The scene in which a material is photographed: camera, palette, light and development. All are independent
//! of the material, so they reveal nothing about the class.
//!
//! A nearest neighbour in pixels, colours or untrained features should share the scene, not the material.
//! Colour, shadow and exposure therefore vary most. Colour jitter, crops and flips change the same properties
//! but not the material, so pretraining can learn it within minutes. With free rotation, scale, contrast and
//! exchanged tones, which no augmentation changes, a small encoder stayed as accurate as an untrained one.

mod light;
mod material;
mod noise;

use std::f32::consts::PI;

use m2t_common::recipe::random::RandomStream;

use light::{Rgb, anywhere, between, light, palette};
use material::Piece;
use noise::{Point, noise};

pub use material::{MATERIALS, Material};

/// Surface samples per pixel along each axis.
const FINE: usize = 2;

/// Photographs a piece of `material` under random conditions. `pixels` is the side of the picture.
/// Returns 8-bit RGB, row by row from the top.
pub fn photograph(material: Material, pixels: usize, stream: &mut RandomStream) -> Vec<u8> {
    let seed = stream.bits() as u32;
    let habit = stream.unit() as f32;
    let (span, project) = camera(stream, seed);
    let palette = palette(stream, seed);
    let light = light(stream);

    let side = pixels * FINE;
    let surface = |i| material(project(on_picture(i, side)), Piece { seed, habit });
    let relief: Vec<_> = (0..side * side).map(surface).collect();
    let height = |row: usize, column: usize| relief[row.min(side - 1) * side + column.min(side - 1)].height;
    // Slopes are measured per unit of the plane, so that relief looks the same at every scale.
    let per_unit = side as f32 / span;

    let mut exposed = vec![[0.0; 3]; pixels * pixels];
    for (i, spot) in relief.iter().enumerate() {
        let row = i / side;
        let column = i % side;
        let at = on_picture(i, side);
        let rise = |row, column| (height(row, column) - spot.height) * per_unit;
        let slope = Point::new(rise(row, column + 1), rise(row + 1, column));
        let colour = light(palette(spot.tone, at), slope, at);
        let pixel = &mut exposed[row / FINE * pixels + column / FINE];
        *pixel = std::array::from_fn(|c| pixel[c] + colour[c] / (FINE * FINE) as f32);
    }

    develop(&exposed, stream)
}

/// Draws a camera. Returns the width of the visible part in units of the material's plane, and the projection
/// of the picture, from -1 to 1 along each axis, to that plane.
fn camera(stream: &mut RandomStream, seed: u32) -> (f32, impl Fn(Point) -> Point + use<>) {
    let angle = between(stream, -0.17, 0.17);
    let span = between(stream, 3.6, 4.5);
    // How much nearer one side is than the other.
    let tilt = anywhere(stream, 0.25);
    let offset = Point::new(between(stream, -500.0, 500.0), between(stream, -500.0, 500.0));
    // Strength of a slow distortion of the material.
    let warp = between(stream, 0.05, 0.25);

    let project = move |p: Point| {
        let depth = 1.0 + tilt.x * p.x + tilt.y * p.y;
        let scale = 0.5 * span / depth;
        let q = p.stretched(scale, scale).turned(angle);
        let distortion = |salt: u32| warp * noise(q.stretched(0.4, 0.4), seed ^ salt);
        q.shifted(offset.x + distortion(11), offset.y + distortion(12))
    };
    (span, project)
}

/// Turns light into 8-bit RGB values: exposure, contrast, tone curve, grain.
///
/// The exposure is not adapted to the picture, because a young network needs the materials' different lightness and
/// contrast until it recognises structure. With mean and contrast drawn for each picture, a few minutes of pretraining
/// stayed near the random initialisation.
fn develop(exposed: &[Rgb], stream: &mut RandomStream) -> Vec<u8> {
    let gain = between(stream, 0.2, 0.8).exp2();
    let contrast = between(stream, -0.4, 0.2).exp2();
    let gamma = between(stream, 0.45, 0.8);
    let graininess = between(stream, 0.0, 0.012);
    let mean = exposed.iter().flatten().sum::<f32>() / (3 * exposed.len()) as f32;

    let mut pixels = Vec::with_capacity(3 * exposed.len());
    for colour in exposed {
        let grain = graininess * stream.normal() as f32;
        for &light in colour {
            let light = mean + contrast * (light - mean);
            // A soft shoulder preserves detail in bright parts.
            let shoulder = 1.0 - (-gain * light.max(0.0) * PI / 2.0).exp();
            pixels.push((255.0 * (shoulder.powf(gamma) + grain).clamp(0.0, 1.0)).round() as u8);
        }
    }
    pixels
}

/// Returns the centre of the `i`th of `side` × `side` samples, in a picture from -1 to 1.
fn on_picture(i: usize, side: usize) -> Point {
    let along = |k: usize| 2.0 * (k as f32 + 0.5) / side as f32 - 1.0;
    Point::new(along(i % side), along(i / side))
}
