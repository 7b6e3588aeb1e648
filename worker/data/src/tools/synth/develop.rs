//! Turns light into an 8-bit picture: exposure, contrast, tone curve, grain. Independent of the material.

use std::f32::consts::PI;

use m2t_common::recipe::random::RandomStream;

use super::draw::between;
use super::light::Rgb;

/// Returns RGB values. The exposure is not adapted to the picture, because a young network needs the
/// materials' different lightness and contrast until it recognises structure. With mean and contrast drawn for
/// each picture, a few minutes of pretraining stayed near the random initialisation.
pub(super) fn develop(exposed: &[Rgb], stream: &mut RandomStream) -> Vec<u8> {
    let gain = between(stream, 0.2, 0.8).exp2();
    let contrast = between(stream, -0.4, 0.2).exp2();
    let gamma = between(stream, 0.45, 0.8);
    let graininess = between(stream, 0.0, 0.012);
    let mean = exposed.iter().flatten().sum::<f32>() / (3 * exposed.len()) as f32;
    let pixels = exposed.iter().flat_map(|colour| {
        let grain = graininess * stream.normal() as f32;
        colour.map(|light| {
            let light = mean + contrast * (light - mean);
            // A soft shoulder preserves detail in bright parts.
            let shoulder = 1.0 - (-gain * light.max(0.0) * PI / 2.0).exp();
            (255.0 * (shoulder.powf(gamma) + grain).clamp(0.0, 1.0)).round() as u8
        })
    });
    pixels.collect()
}
