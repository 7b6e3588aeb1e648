//! Colours and light of a picture, and the random numbers and vectors of its scene. Independent of the material.

use std::f32::consts::TAU;

use m2t_common::recipe::random::RandomStream;

use super::noise::{Point, noise, smoothstep};

/// Linear red, green and blue.
pub(super) type Rgb = [f32; 3];

/// Draws the two colours that a material's tone mixes, and a stain over both. Returns the colour of a tone at
/// a point of the picture.
pub(super) fn palette(stream: &mut RandomStream, seed: u32) -> impl Fn(f32, Point) -> Rgb + use<> {
    let hue = between(stream, 0.0, 1.0);
    let opposite = if stream.chance(0.3) { 0.5 } else { 0.0 };
    let other_hue = hue + opposite + 0.06 * stream.normal() as f32;
    let dark = between(stream, 0.13, 0.28);
    let step = between(stream, 0.22, 0.4);
    let near_hue = hue + between(stream, -0.2, 0.2);

    let low = colour(hue, between(stream, 0.3, 0.75), dark);
    let high = colour(other_hue, between(stream, 0.3, 0.75), dark + step);
    let stain = colour(near_hue, between(stream, 0.1, 0.7), between(stream, 0.1, 0.6));
    let stained = between(stream, 0.0, 0.5);

    let mix = |a: Rgb, b: Rgb, share: f32| std::array::from_fn(|i| a[i] + (b[i] - a[i]) * share);
    move |tone, at| {
        let share = stained * smoothstep(-0.3, 0.6, noise(at.stretched(0.9, 0.9), seed ^ 13));
        mix(mix(low, high, tone.clamp(0.0, 1.0)), stain, share)
    }
}

/// Draws a lamp above the surface, ambient light, and a shadow. Returns the light from a spot, given its
/// colour, its slope and its point of the picture.
pub(super) fn light(stream: &mut RandomStream) -> impl Fn(Rgb, Point, Point) -> Rgb + use<> {
    let warmth = between(stream, -0.15, 0.15);
    let colour = [1.0 + warmth, 1.0, 1.0 - warmth];
    let glossy = stream.chance(0.3);
    // Direction of the lamp, in the plane of the picture.
    let direction = Point::new(0.0, -1.0).turned(between(stream, -1.0, 1.0));
    // Visibility of the relief; strong for grazing light.
    let relief = between(stream, 0.3, 1.4);
    let ambient = between(stream, 0.15, 0.6);
    // Change of brightness across the picture.
    let gradient = anywhere(stream, 0.6);
    let gloss = if glossy { between(stream, 0.1, 0.5) } else { 0.0 };
    let shadow = shadow(stream);

    move |albedo, slope, at| {
        // The surface's normal is (-slope, 1), the lamp's direction (relief · direction, 1), at unit length.
        let facing = 1.0 - relief * slope.dot(direction);
        let lengths = (1.0 + slope.dot(slope)) * (1.0 + relief * relief);
        let cosine = (facing / lengths.sqrt()).max(0.0);

        let diffuse = ambient + (1.0 - ambient) * 1.3 * cosine;
        let glint = gloss * cosine.powi(16);
        let all = shadow(at) * (1.0 + gradient.dot(at)).max(0.1);
        std::array::from_fn(|i| (albedo[i] * diffuse + glint) * colour[i] * all)
    }
}

pub(super) fn between(stream: &mut RandomStream, low: f32, high: f32) -> f32 {
    stream.uniform(f64::from(low), f64::from(high)) as f32
}

/// A vector with random direction and a length uniform in `[0, longest)`.
pub(super) fn anywhere(stream: &mut RandomStream, longest: f32) -> Point {
    let length = between(stream, 0.0, longest);
    Point::new(length, 0.0).turned(between(stream, 0.0, TAU))
}

/// Draws a shadow. Returns the remaining share of light at a point of the picture.
fn shadow(stream: &mut RandomStream) -> impl Fn(Point) -> f32 + use<> {
    let normal = Point::new(1.0, 0.0).turned(between(stream, 0.0, TAU));
    let offset = between(stream, -0.2, 1.2);
    let softness = between(stream, 0.05, 0.5);
    let depth = between(stream, 0.0, 0.5);
    move |at| 1.0 - depth * smoothstep(-softness, softness, at.dot(normal) - offset)
}

/// `hue` is measured in turns.
fn colour(hue: f32, saturation: f32, value: f32) -> Rgb {
    [0.0f32, 1.0 / 3.0, 2.0 / 3.0].map(|shift| {
        let pale = 0.5 - 0.5 * (TAU * (hue - shift)).cos();
        value * (1.0 - saturation * pale)
    })
}
