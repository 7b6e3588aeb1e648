//! Draws an image, its feature map, and its true and predicted masks, for `m2t report`.

use m2t_data::annotated::IGNORE;
use m2t_data::{Image, thumbnail};
use m2t_encoder::evaluation::masks::{MappedImage, SIDE};
use serde::Serialize;

use crate::patches;

/// Each picture is a `data:` address.
#[derive(Serialize)]
pub(super) struct MaskPictures {
    image: String,
    mask: String,
    map: String,
    predicted: String,
}

impl MaskPictures {
    pub(super) fn of(seen: &MappedImage, predicted: &[u16]) -> Self {
        let painted = |mask: &[u16]| address(mask.iter().copied().flat_map(colour).collect());
        let grid = seen.patches.unflatten(0, [seen.side as i64; 2]);
        Self {
            image: thumbnail::address(&patches::stretched(&seen.image.permute([1, 2, 0]))),
            mask: painted(&seen.mask),
            map: thumbnail::address(&patches::picture(&grid)),
            predicted: painted(predicted),
        }
    }
}

/// Hues follow each other at the golden angle, in three levels of brightness.
fn colour(class: u16) -> [u8; 3] {
    if class == IGNORE {
        return [0; 3];
    }

    let hue = 3.8 + 2.4 * f64::from(class);
    let brightness = [170.0, 130.0, 90.0][usize::from(class % 3)];
    [0.0, 2.1, 4.2].map(|phase: f64| (brightness + 85.0 * (hue - phase).cos()) as u8)
}

fn address(pixels: Vec<u8>) -> String {
    thumbnail::address(&Image {
        width: SIDE as u32,
        height: SIDE as u32,
        pixels,
    })
}
