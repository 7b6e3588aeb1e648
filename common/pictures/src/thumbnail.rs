//! Thumbnails of images for the pages that m2t writes.

use std::ops::Range;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use itertools::iproduct;
use jpeg_encoder::{ColorType, Encoder};

use super::decode::Image;

/// Side of a thumbnail in pixels, twice its size on the page.
pub const SIDE: u16 = 144;
const QUALITY: u8 = 80;

/// The columns or rows of an image that a thumbnail shows, and how many it has itself.
#[derive(Clone, Copy)]
struct Axis {
    from: usize,
    length: usize,
    scaled: usize,
}

impl Axis {
    fn covered(self, i: usize) -> Range<usize> {
        let at = |i: usize| self.from + i * self.length / self.scaled;
        at(i)..at(i + 1).max(at(i) + 1)
    }
}

/// Returns the middle square of `image` as a `data:` URL.
pub fn address(image: &Image) -> String {
    encoded(&middle(image))
}

/// Like [`address`], for all of the image in its own proportions. Its longer side gets `side` pixels.
pub fn address_of_whole(image: &Image, side: u16) -> String {
    address_in_proportions(image, [image.width, image.height], side)
}

/// Like [`address_of_whole`], but stretches the image to the proportions of another, which has this width and height.
pub fn address_in_proportions(image: &Image, [width, height]: [u32; 2], side: u16) -> String {
    let longer = width.max(height) as usize;
    let axis = |length: u32, other: u32| Axis {
        from: 0,
        length: length as usize,
        scaled: (other as usize * usize::from(side) / longer).max(1),
    };
    encoded(&scaled(
        image,
        axis(image.width, width),
        axis(image.height, height),
    ))
}

/// No side of `thumbnail` has more than 16 bits.
fn encoded(thumbnail: &Image) -> String {
    let mut bytes = Vec::new();
    Encoder::new(&mut bytes, QUALITY)
        .encode(
            &thumbnail.pixels,
            thumbnail.width as u16,
            thumbnail.height as u16,
            ColorType::Rgb,
        )
        .expect("a thumbnail has pixels, and memory takes them");
    format!("data:image/jpeg;base64,{}", STANDARD.encode(bytes))
}

/// Scales the middle square to [`SIDE`] × `SIDE` pixels.
fn middle(image: &Image) -> Image {
    let square = image.width.min(image.height) as usize;
    let axis = |length: u32| Axis {
        from: (length as usize - square) / 2,
        length: square,
        scaled: SIDE.into(),
    };
    scaled(image, axis(image.width), axis(image.height))
}

fn scaled(image: &Image, columns: Axis, rows: Axis) -> Image {
    let pixels = iproduct!(0..rows.scaled, 0..columns.scaled, 0..3)
        .map(|(y, x, channel)| mean(image, columns.covered(x), rows.covered(y), channel));
    Image {
        width: columns.scaled as u32,
        height: rows.scaled as u32,
        pixels: pixels.collect(),
    }
}

/// Returns the mean level of one channel in a rectangle of the image.
fn mean(image: &Image, columns: Range<usize>, rows: Range<usize>, channel: usize) -> u8 {
    let width = image.width as usize;
    let n_levels = rows.len() * columns.len();
    let level = |(row, column): (usize, usize)| image.pixels[(row * width + column) * 3 + channel];
    let sum: usize = iproduct!(rows, columns).map(level).map(usize::from).sum();
    (sum / n_levels) as u8
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_middle_square_is_shown() {
        // Red at both sides of a green square.
        let width = 600;
        let height = 300;
        let row = (0..width).flat_map(|x| {
            if (150..450).contains(&x) {
                [0, 200, 0]
            } else {
                [200, 0, 0]
            }
        });
        let row: Vec<u8> = row.collect();
        let image = Image {
            width,
            height,
            pixels: row.repeat(height as usize),
        };
        let pixels = middle(&image).pixels;
        assert_eq!(pixels.len(), usize::from(SIDE).pow(2) * 3);
        assert!(pixels.chunks_exact(3).all(|pixel| pixel == [0, 200, 0]));
        assert!(address(&image).starts_with("data:image/jpeg;base64,/9j/"));
    }

    #[test]
    fn a_picture_of_one_pixel_has_a_thumbnail() {
        let image = Image {
            width: 1,
            height: 1,
            pixels: vec![1, 2, 3],
        };
        assert!(
            middle(&image)
                .pixels
                .chunks_exact(3)
                .all(|pixel| pixel == [1, 2, 3])
        );
    }
}
