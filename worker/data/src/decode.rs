//! Decodes JPEG, PNG, WebP and BMP files to 8-bit RGB. The content decides the format, not the file's name.
//!
//! The result equals that of Pillow's `convert("RGB")`: JPEG up to the rounding of another inverse cosine
//! transform, the others to the bit. Like Pillow, the decoder ignores orientation tags and colour profiles, and
//! refuses truncated or corrupt pictures. The loader replaces damaged files.

mod jpeg;
mod others;
mod png;

use std::ffi::OsStr;
use std::sync::{Mutex, MutexGuard};

use image::ImageFormat;

use crate::parallel::{catch_panic, lock};

/// Maximum width × height, the same as Pillow's. Checked before memory is allocated.
pub const MAX_PIXELS: u64 = 178_956_970;

/// Maximum memory for decoding one file, in bytes. Estimated from its header before memory is allocated.
pub const MAX_MEMORY: u64 = 252 << 20;

/// Maximum memory for a file of at least [`MIN_LARGE_FILE`] bytes. A process decodes only one such file at a time.
const MAX_LARGE_MEMORY: u64 = 1 << 30;
/// A smaller file cannot hold a picture that large, whatever its header claims.
const MIN_LARGE_FILE: usize = 100 << 10;
static LARGE_FILE: Mutex<()> = Mutex::new(());

/// A decoded picture; empty by default.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Image {
    pub width: u32,
    pub height: u32,
    /// RGB, row by row from the top: `3 · width · height` bytes.
    pub pixels: Vec<u8>,
}

#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    #[error("the file is empty")]
    Empty,
    #[error("the content is not JPEG, PNG, WebP or BMP")]
    Unrecognised,
    #[error("it claims to be {width} × {height} pixels, more than the {MAX_PIXELS} that are allowed")]
    TooLarge { width: u32, height: u32 },
    #[error(
        "decoding its {width} × {height} pixels would take {} MiB, more than the {} that are allowed",
        needed >> 20,
        limit >> 20
    )]
    Unaffordable {
        width: u32,
        height: u32,
        needed: u64,
        limit: u64,
    },
    #[error("the file is truncated")]
    Truncated,
    #[error("{0} are not supported")]
    Unsupported(&'static str),
    #[error("the JPEG data is corrupt")]
    Jpeg(#[source] zune_jpeg::errors::DecodeErrors),
    #[error("the JPEG data is corrupt")]
    RareJpeg(#[source] jpeg_decoder::Error),
    #[error("the PNG data is corrupt")]
    Png(#[source] ::png::DecodingError),
    #[error("the image data is corrupt")]
    Other(#[source] image::ImageError),
    /// The decoder panicked. Only this picture is lost.
    #[error("the decoder panicked: {0}")]
    Panicked(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ImageKind {
    Jpeg,
    GreyJpeg,
    CmykJpeg,
    Png,
    Webp,
    Bmp,
}

/// Recognises a file by its first bytes and its markers. It may still fail to decode.
pub fn kind(bytes: &[u8]) -> Option<ImageKind> {
    match format(bytes) {
        Some(ImageKind::Jpeg) => Some(jpeg::kind(bytes)),
        other => other,
    }
}

impl ImageKind {
    /// Whether files of this kind usually have this extension, in upper or lower case.
    pub(crate) fn has_extension(self, extension: &OsStr) -> bool {
        let is = |usual| extension.eq_ignore_ascii_case(usual);
        match self {
            Self::Jpeg | Self::GreyJpeg | Self::CmykJpeg => is("jpg") || is("jpeg"),
            Self::Png => is("png"),
            Self::Webp => is("webp"),
            Self::Bmp => is("bmp"),
        }
    }
}

/// Does not distinguish the kinds of JPEG.
fn format(bytes: &[u8]) -> Option<ImageKind> {
    match bytes {
        [0xFF, 0xD8, 0xFF, ..] => Some(ImageKind::Jpeg),
        [0x89, b'P', b'N', b'G', b'\r', b'\n', 0x1A, b'\n', ..] => Some(ImageKind::Png),
        [b'R', b'I', b'F', b'F', _, _, _, _, b'W', b'E', b'B', b'P', ..] => Some(ImageKind::Webp),
        [b'B', b'M', ..] => Some(ImageKind::Bmp),
        _ => None,
    }
}

pub fn decode(bytes: &[u8]) -> Result<Image, DecodeError> {
    let mut image = Image::default();
    Decoder::default().decode(bytes, &mut image)?;
    Ok(image)
}

/// Decodes one picture after another and reuses its buffers.
#[derive(Debug, Default)]
pub struct Decoder {
    markers: jpeg::Markers,
    /// Copy of a JPEG file, reduced to the image.
    alone: Vec<u8>,
}

impl Decoder {
    /// Replaces the content of `image`. After an error, `image` contains no valid picture.
    pub fn decode(&mut self, bytes: &[u8], image: &mut Image) -> Result<(), DecodeError> {
        // A panic on hostile data must cost one picture, not the run. The next picture overwrites the state.
        let decoded = catch_panic(|| match format(bytes) {
            Some(ImageKind::Png) => png::decode(bytes, image),
            Some(ImageKind::Webp) => others::decode(bytes, ImageFormat::WebP, image),
            Some(ImageKind::Bmp) => others::decode(bytes, ImageFormat::Bmp, image),
            Some(_) => jpeg::decode(bytes, self, image),
            None if bytes.is_empty() => Err(DecodeError::Empty),
            None => Err(DecodeError::Unrecognised),
        });
        decoded.map_err(DecodeError::Panicked)?
    }
}

impl Image {
    /// Sets width and height. Returns the size of the pixels in bytes, or an error above [`MAX_PIXELS`].
    fn set_size(&mut self, width: u32, height: u32) -> Result<usize, DecodeError> {
        (self.width, self.height) = (width, height);
        let pixels = u64::from(width) * u64::from(height);
        if pixels > MAX_PIXELS {
            return Err(DecodeError::TooLarge { width, height });
        }
        Ok(usize::try_from(pixels * 3).expect("the limit keeps it below 2^30"))
    }

    /// Refuses a picture that needs too much memory. Waits for the turn of a large one, which ends with the
    /// guard.
    fn afford(&self, needed: u64, file: &[u8]) -> Result<Option<MutexGuard<'static, ()>>, DecodeError> {
        let is_small = file.len() < MIN_LARGE_FILE;
        let limit = if is_small { MAX_MEMORY } else { MAX_LARGE_MEMORY };
        if needed > limit {
            return Err(DecodeError::Unaffordable {
                width: self.width,
                height: self.height,
                needed,
                limit,
            });
        }
        Ok((needed > MAX_MEMORY).then(|| lock(&LARGE_FILE)))
    }
}

#[cfg(test)]
mod tests;
