//! Rotates the hue through Pillow's 8-bit HSV, as in torchvision's `adjust_hue`.
//!
//! Pillow's C code mixes float32 and float64 and truncates. This module uses only float32, for 8 or 16 pixels
//! at a time, and still gives equal results. The tests verify all cases: a hue depends only on the order of
//! the channels, their range and the position of the middle one; a rotated colour depends on three bytes.

use super::Jitter;
use super::color::{Planes, pixels};
use crate::simd::{SimdLevel, kernel, to_level};

/// Rotates the hue of every pixel by `turn` of a full turn, truncated towards zero to 1/255.
pub(super) fn turn(level: SimdLevel, planes: Planes<'_>, turn: f64) {
    shift(level, planes, Jitter::hue_shift(turn));
}

kernel! {
    fn shift(planes: Planes<'_>, by: u8) {
        for (r, g, b) in pixels(planes) {
            let (hue, saturation, value) = hsv(*r, *g, *b);
            (*r, *g, *b) = rgb(hue.wrapping_add(by), saturation, value);
        }
    }
}

/// Returns hue (255 is a full turn), saturation and value.
#[inline(always)]
fn hsv(r: u8, g: u8, b: u8) -> (u8, u8, u8) {
    let max = r.max(g).max(b);
    let min = r.min(g).min(b);
    // XOR of all three channels, the maximum and the minimum leaves the middle channel.
    let middle = r ^ g ^ b ^ max ^ min;
    // For a grey pixel, the divisor is 1. Its saturation is 0, so its hue does not matter.
    let range = f32::from(max.wrapping_sub(min));
    let part = f32::from(max.wrapping_sub(middle)) / range.max(1.0);

    // In sixths of a turn: the largest channel determines the position, the smallest the direction.
    let (place, rising) = if r == max {
        (0.0, b == min)
    } else if g == max {
        (2.0, r == min)
    } else {
        (4.0, g == min)
    };
    let sixths = if rising {
        (place + 1.0) - part
    } else {
        (place - 1.0) + part
    };
    let turn = sixths / 6.0;
    let turn = if turn < 0.0 { turn + 1.0 } else { turn };

    let saturation = range / f32::from(max).max(1.0);
    (to_level(turn * 255.0), to_level(saturation * 255.0), max)
}

#[inline(always)]
fn rgb(hue: u8, saturation: u8, value: u8) -> (u8, u8, u8) {
    let sixths = u16::from(hue).wrapping_mul(6);
    let sector = to_level(f32::from(sixths) / 255.0);
    let past = f32::from(sixths.wrapping_sub(u16::from(sector).wrapping_mul(255))) / 255.0;
    let saturation = f32::from(saturation) / 255.0;

    // Equals C's `round`, because the results lie between 0 and 255.
    let level = |part: f32| to_level(f32::from(value) * part + 0.5);
    let low = level(1.0 - saturation);
    let falling = level(1.0 - saturation * past);
    let rising = level(1.0 - saturation * (1.0 - past));

    // Sector 6 equals sector 0.
    let channel = |of: [u8; 6]| {
        let mut channel = of[0];
        for (number, value) in (1..6).zip(&of[1..]) {
            channel = if sector == number { *value } else { channel };
        }
        channel
    };
    (
        channel([value, falling, low, low, rising, value]),
        channel([rising, value, value, falling, low, low]),
        channel([low, low, rising, value, value, falling]),
    )
}

#[cfg(test)]
mod tests;
