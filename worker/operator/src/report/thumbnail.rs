//! Thumbnails of images for the page.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use itertools::iproduct;
use jpeg_encoder::{ColorType, Encoder};
use m2t_data::Image;

/// Side of a thumbnail in pixels, twice its size on the page.
pub(super) const SIDE: u16 = 144;
const QUALITY: u8 = 80;

/// Returns the middle square of `image` as a `data:` URL.
pub(super) fn address(image: &Image) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    Encoder::new(&mut bytes, QUALITY).encode(&shrunk(image), SIDE, SIDE, ColorType::Rgb)?;
    Ok(format!("data:image/jpeg;base64,{}", STANDARD.encode(bytes)))
}

/// Scales the middle square to [`SIDE`] × `SIDE` RGB pixels.
fn shrunk(image: &Image) -> Vec<u8> {
    let (width, height) = (image.width as usize, image.height as usize);
    let square = width.min(height);
    let (left, top) = ((width - square) / 2, (height - square) / 2);
    let side = usize::from(SIDE);
    let covered = |i: usize| {
        let from = i * square / side;
        from..((i + 1) * square / side).max(from + 1)
    };
    let mean = |(y, x, channel): (usize, usize, usize)| {
        let level =
            |(row, column): (usize, usize)| image.pixels[((top + row) * width + left + column) * 3 + channel];
        let levels = iproduct!(covered(y), covered(x)).map(level);
        (levels.map(usize::from).sum::<usize>() / (covered(y).len() * covered(x).len())) as u8
    };
    iproduct!(0..side, 0..side, 0..3).map(mean).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_middle_square_is_shown() {
        // Red at both sides of a green square.
        let (width, height) = (600, 300);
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
        let pixels = shrunk(&image);
        assert_eq!(pixels.len(), usize::from(SIDE).pow(2) * 3);
        assert!(pixels.chunks_exact(3).all(|pixel| pixel == [0, 200, 0]));
        assert!(
            address(&image)
                .unwrap()
                .starts_with("data:image/jpeg;base64,/9j/")
        );
    }

    #[test]
    fn a_picture_of_one_pixel_has_a_thumbnail() {
        let image = Image {
            width: 1,
            height: 1,
            pixels: vec![1, 2, 3],
        };
        assert!(shrunk(&image).chunks_exact(3).all(|pixel| pixel == [1, 2, 3]));
    }
}
