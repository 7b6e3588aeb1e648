//! Decodes WebP and BMP files, to the bit as Pillow does. Only BMPs with 16 bits per pixel may differ, by one
//! level.
//!
//! Transparency is dropped, not blended. Of an animation, the first picture is used.

use std::io::{Cursor, ErrorKind};

use image::{DynamicImage, ImageDecoder, ImageError, ImageFormat, ImageReader, Limits};

use super::{DecodeError, Image};

pub(super) fn decode(bytes: &[u8], format: ImageFormat, image: &mut Image) -> Result<(), DecodeError> {
    let mut reader = ImageReader::with_format(Cursor::new(bytes), format);
    // `afford` limits the memory.
    reader.limits(Limits::no_limits());
    let decoder = reader.into_decoder().map_err(error)?;
    let (width, height) = decoder.dimensions();
    let size = image.set_size(width, height)?;
    let needed = decoder.total_bytes() + size as u64;
    let _turn = image.afford(needed, bytes)?;
    let pixels = DynamicImage::from_decoder(decoder).map_err(error)?.into_rgb8();
    image.pixels = pixels.into_raw();
    Ok(())
}

fn error(error: ImageError) -> DecodeError {
    match error {
        ImageError::IoError(error) if error.kind() == ErrorKind::UnexpectedEof => DecodeError::Truncated,
        error => DecodeError::Other(error),
    }
}
