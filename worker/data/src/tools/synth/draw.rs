//! Random numbers and vectors of a scene.

use m2t_common::recipe::random::RandomStream;

use super::noise::Point;

pub(super) fn between(stream: &mut RandomStream, low: f32, high: f32) -> f32 {
    stream.uniform(f64::from(low), f64::from(high)) as f32
}

/// A vector with random direction and a length uniform in `[0, longest)`.
pub(super) fn anywhere(stream: &mut RandomStream, longest: f32) -> Point {
    let length = between(stream, 0.0, longest);
    Point::new(length, 0.0).turned(between(stream, 0.0, std::f32::consts::TAU))
}
