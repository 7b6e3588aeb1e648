//! Noise on the plane: lattice hashes, gradient noise and cells, as pure functions of a point and a seed.

use std::f32::consts::TAU;

/// A point of a texture's plane. One unit is about one element of the texture, such as a brick.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Point {
    pub(super) x: f32,
    pub(super) y: f32,
}

impl Point {
    pub(super) fn new(x: f32, y: f32) -> Self {
        Self { x, y }
    }

    pub(super) fn stretched(self, x: f32, y: f32) -> Self {
        Self::new(self.x * x, self.y * y)
    }

    pub(super) fn shifted(self, x: f32, y: f32) -> Self {
        Self::new(self.x + x, self.y + y)
    }

    pub(super) fn turned(self, angle: f32) -> Self {
        let (sin, cos) = angle.sin_cos();
        Self::new(self.x * cos - self.y * sin, self.x * sin + self.y * cos)
    }

    pub(super) fn dot(self, other: Self) -> f32 {
        self.x * other.x + self.y * other.y
    }

    pub(super) fn length(self) -> f32 {
        self.dot(self).sqrt()
    }
}

/// Returns 32 well-mixed bits for a lattice point, with the finaliser of lowbias32.
pub(super) fn hash(x: i32, y: i32, seed: u32) -> u32 {
    let mut h =
        seed ^ x.cast_unsigned().wrapping_mul(0x9E37_79B1) ^ y.cast_unsigned().wrapping_mul(0x85EB_CA77);
    h = (h ^ (h >> 16)).wrapping_mul(0x7FEB_352D);
    h = (h ^ (h >> 15)).wrapping_mul(0x846C_A68B);
    h ^ (h >> 16)
}

/// Returns a number in `[0, 1)` from a hash; another one for each `salt`.
pub(super) fn fraction(hash: u32, salt: u32) -> f32 {
    let bits = hash
        .wrapping_add(salt)
        .wrapping_mul(0x9E37_79B1)
        .rotate_left(13)
        .wrapping_mul(0x85EB_CA77);
    (bits >> 8) as f32 / (1u32 << 24) as f32
}

/// Rounds down. Uses a comparison, because `f32::floor` is a function call on baseline x86-64.
pub(super) fn floor(value: f32) -> i32 {
    let cut = value as i32;
    cut - i32::from(value < cut as f32)
}

/// 0 below `from`, 1 above `to`, smooth in between.
pub(super) fn smoothstep(from: f32, to: f32, value: f32) -> f32 {
    let t = ((value - from) / (to - from)).clamp(0.0, 1.0);
    t * t * (3.0 - 2.0 * t)
}

/// Gradient noise from about -1 to 1, with features of size 1.
pub(super) fn noise(p: Point, seed: u32) -> f32 {
    let x0 = floor(p.x);
    let y0 = floor(p.y);
    let fx = p.x - x0 as f32;
    let fy = p.y - y0 as f32;
    let corner = |dx: i32, dy: i32| {
        let bits = hash(x0 + dx, y0 + dy, seed);
        let direction = (bits >> 28) as usize;
        COSINES[direction] * (fx - dx as f32) + COSINES[(direction + 12) % 16] * (fy - dy as f32)
    };

    let fade = |t: f32| t * t * t * (t * (t * 6.0 - 15.0) + 10.0);
    let u = fade(fx);
    let v = fade(fy);
    let low = corner(0, 0) * (1.0 - u) + corner(1, 0) * u;
    let high = corner(0, 1) * (1.0 - u) + corner(1, 1) * u;
    1.5 * (low * (1.0 - v) + high * v)
}

/// Cosines of the multiples of a 16th of a turn. The sine is the cosine three quarters of a turn later.
static COSINES: [f32; 16] = {
    const A: f32 = 0.923_879_5;
    const B: f32 = 0.382_683_43;
    const C: f32 = std::f32::consts::FRAC_1_SQRT_2;
    [1.0, A, C, B, 0.0, -B, -C, -A, -1.0, -A, -C, -B, 0.0, B, C, A]
};

/// Sum of `octaves` noises from about -1 to 1. Each is half as large and half as strong as the one before.
pub(super) fn fractal(p: Point, octaves: u32, seed: u32) -> f32 {
    let mut sum = 0.0;
    let mut strength = 0.6;
    let mut scale = 1.0;
    for octave in 0..octaves {
        sum += strength * noise(p.stretched(scale, scale), seed.wrapping_add(octave));
        strength *= 0.5;
        scale *= 2.03; // not 2, so that the lattices do not coincide
    }
    sum
}

/// Distances from a point to the two nearest cell centres, and the hash of the nearest cell.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cell {
    pub(super) nearest: f32,
    pub(super) second: f32,
    pub(super) id: u32,
}

/// `jitter` displaces the cell centres, from 0 (a square lattice) to 1 (random).
pub(super) fn cell(p: Point, jitter: f32, seed: u32) -> Cell {
    let x0 = floor(p.x);
    let y0 = floor(p.y);

    let mut nearest = 9.0;
    let mut second = 9.0;
    let mut id = 0;
    for y in y0 - 1..=y0 + 1 {
        for x in x0 - 1..=x0 + 1 {
            let here = hash(x, y, seed);
            let centre = |at: i32, salt| at as f32 + 0.5 + jitter * (fraction(here, salt) - 0.5);
            let distance = Point::new(p.x - centre(x, 0), p.y - centre(y, 1)).length();
            if distance < nearest {
                second = nearest;
                nearest = distance;
                id = here;
            } else if distance < second {
                second = distance;
            }
        }
    }
    Cell { nearest, second, id }
}

/// A wave of period 1, from 0 to 1.
pub(super) fn wave(t: f32) -> f32 {
    0.5 + 0.5 * (TAU * t).sin()
}
