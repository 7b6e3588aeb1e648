//! Decodes JPEG, PNG, WebP, BMP, TIFF, GIF and PNM files to the picture that a viewer shows, in 8-bit RGB. The content
//! decides the format, not the file's name.
//!
//! The picture is upright, lies over a background where it is transparent, and values of more than 8 bits are scaled
//! by the ranges of the [`DecodeRules`]. Colour profiles are ignored. Otherwise the result equals that of Pillow's
//! `convert("RGB")`: JPEG up to the rounding of another inverse cosine transform, the others to the bit. Truncated
//! and corrupt pictures are refused, and the loader replaces them.

mod directory;
mod error;
mod jpeg;
mod kind;
pub mod mask;
mod orientation;
mod others;
mod png;
mod raster;
mod raw;
mod tiff;
mod values;

use std::sync::{Mutex, MutexGuard};

use image::ImageFormat;
use m2t_common::Recipe;
use m2t_common::recipe::{Bands, ImageRules, ValueRanges};
use m2t_system::parallel::{catch_panic, lock};

use raster::{Alpha, Raster};

pub use error::DecodeError;
pub use kind::{ImageKind, kind};
pub use orientation::Orientation;
pub use raster::Extent;
pub use raw::RawLayout;
pub use values::ValueKind;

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

/// Everything but the file that decides a picture.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct DecodeRules {
    /// Without a range, all values of the type count: 0 to 65535 for 16 bits, 0 to 1 for floats.
    pub ranges: ValueRanges,
    /// The colour behind transparent pixels.
    pub background: [u8; 3],
    pub bands: Bands,
    /// See [`ImageRules::reduce_to`]. Only [`Decoder::decode_reduced`] follows it.
    pub reduce_to: u32,
}

/// What decoding a file did to it, and left out of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traits {
    pub is_turned: bool,
    pub is_transparent: bool,
    /// Whether alpha hides much of a picture that the colours hold. The channel may then be a measurement.
    pub is_veiled: bool,
    /// Set if the values were scaled by a range.
    pub values: Option<ValueKind>,
    /// Whether more than a tenth of the values lie outside that range.
    pub is_clipped: bool,
    pub has_more_pages: bool,
    /// Whether its channels were pages, as ImageJ and OME save them.
    pub has_channels_as_pages: bool,
    /// Whether a channel is neither a colour nor alpha, such as near infrared.
    pub has_other_channel: bool,
}

/// Decodes one picture after another and reuses its buffers.
#[derive(Debug, Default)]
pub struct Decoder {
    rules: DecodeRules,
    jpeg: jpeg::Buffers,
    traits: Traits,
}

/// A picture before it is converted.
struct Stored {
    raster: Raster,
    orientation: Orientation,
    has_more_pages: bool,
    has_channels_as_pages: bool,
    _turn: Option<MutexGuard<'static, ()>>,
}

impl Default for DecodeRules {
    /// Returns the rules of a new run whose ranges are not known.
    fn default() -> Self {
        Self {
            ranges: ValueRanges::default(),
            background: [u8::MAX; 3],
            bands: Bands::default(),
            reduce_to: 0,
        }
    }
}

impl DecodeRules {
    pub fn of(recipe: &Recipe) -> Self {
        Self::new(&recipe.images, recipe.measured)
    }

    /// `measured` has the ranges that `images` leaves to the data.
    pub fn new(images: &ImageRules, measured: ValueRanges) -> Self {
        Self {
            ranges: images.fixed_ranges().or(measured),
            background: images.background.map(|share| (255.0 * share).round() as u8),
            bands: images.bands,
            reduce_to: images.reduce_to,
        }
    }
}

/// Decodes by the default rules.
pub fn decode(bytes: &[u8]) -> Result<Image, DecodeError> {
    Decoder::default().picture(bytes)
}

/// Returns the values that a picture uses, if a range applies to them and the file decodes.
pub fn extent(bytes: &[u8], bands: Bands) -> Option<Extent> {
    catch_panic(|| extent_or_panic(bytes, bands)).ok()?
}

fn extent_or_panic(bytes: &[u8], bands: Bands) -> Option<Extent> {
    let format = kind::format(bytes)?;
    let may_be_deep = match format {
        ImageKind::Png => png::is_deep(bytes),
        ImageKind::Tiff => tiff::is_deep(bytes, bands),
        other => other == ImageKind::Pnm,
    };
    if !may_be_deep {
        return None;
    }

    let stored = read(bytes, format, bands, &mut Image::default());
    stored.ok()?.raster.select(bands).ok()?.extent()
}

impl Decoder {
    pub fn new(rules: DecodeRules) -> Self {
        Self {
            rules,
            ..Self::default()
        }
    }

    pub fn picture(&mut self, bytes: &[u8]) -> Result<Image, DecodeError> {
        let mut image = Image::default();
        self.decode(bytes, &mut image)?;
        Ok(image)
    }

    /// Replaces the content of `image`. After an error, `image` contains no valid picture.
    pub fn decode(&mut self, bytes: &[u8], image: &mut Image) -> Result<(), DecodeError> {
        // A panic on hostile data must cost one picture, not the run. The next picture overwrites the state.
        catch_panic(|| self.decode_or_panic(bytes, image)).map_err(DecodeError::Panicked)?
    }

    /// Like [`Self::decode`], but reduces a large picture. Returns whether it did.
    pub fn decode_reduced(&mut self, bytes: &[u8], image: &mut Image) -> Result<bool, DecodeError> {
        self.decode(bytes, image)?;
        let factor = ImageRules::reduction_factor(self.rules.reduce_to, image.width.min(image.height));
        if factor > 1 {
            reduce_by(factor, image);
        }
        Ok(factor > 1)
    }

    pub fn rules(&self) -> DecodeRules {
        self.rules
    }

    /// Returns the traits of the picture that was decoded last.
    pub fn traits(&self) -> Traits {
        self.traits
    }

    fn decode_or_panic(&mut self, bytes: &[u8], image: &mut Image) -> Result<(), DecodeError> {
        self.traits = Traits::default();
        let bands = self.rules.bands;

        let orientation = match kind::format(bytes) {
            Some(ImageKind::Jpeg) => {
                let stored = jpeg::read(bytes, &mut self.jpeg, image)?;
                image.pixels = stored.raster.select(bands)?.bytes;
                stored.orientation.apply(image);
                stored.orientation
            }
            Some(format) => {
                let stored = read(bytes, format, bands, image)?;
                let has_alpha = stored.raster.format.alpha != Alpha::Opaque;
                image.pixels = stored
                    .raster
                    .select(bands)?
                    .into_rgb(&self.rules, &mut self.traits);
                stored.orientation.apply(image);

                self.traits.has_more_pages = stored.has_more_pages;
                self.traits.has_channels_as_pages = stored.has_channels_as_pages;
                // Only in a TIFF is a channel beyond colours and alpha more than padding.
                self.traits.has_other_channel &= format == ImageKind::Tiff || has_alpha;
                stored.orientation
            }
            None if bytes.is_empty() => return Err(DecodeError::Empty),
            None => return Err(kind::foreign(bytes).map_or(DecodeError::Unrecognised, DecodeError::Foreign)),
        };

        self.traits.is_turned = orientation != Orientation::UPRIGHT;
        Ok(())
    }
}

/// Reads a picture as it is stored, and sets the size of `image`.
fn read(bytes: &[u8], format: ImageKind, bands: Bands, image: &mut Image) -> Result<Stored, DecodeError> {
    match format {
        ImageKind::Jpeg => jpeg::read(bytes, &mut jpeg::Buffers::default(), image),
        ImageKind::Png => png::read(bytes, image),
        ImageKind::Webp => others::read(bytes, ImageFormat::WebP, image),
        ImageKind::Bmp => others::read(bytes, ImageFormat::Bmp, image),
        ImageKind::Gif => others::read(bytes, ImageFormat::Gif, image),
        ImageKind::Pnm => others::read(bytes, ImageFormat::Pnm, image),
        _ => tiff::read(bytes, bands, image),
    }
}

impl Image {
    pub fn to_png(&self) -> Result<Vec<u8>, ::png::EncodingError> {
        let mut file = Vec::new();
        let mut encoder = ::png::Encoder::new(&mut file, self.width, self.height);
        encoder.set_color(::png::ColorType::Rgb);
        encoder.write_header()?.write_image_data(&self.pixels)?;
        Ok(file)
    }

    /// Sets width and height. Returns the size of the pixels in bytes, or an error above [`MAX_PIXELS`].
    fn set_size(&mut self, width: u32, height: u32) -> Result<usize, DecodeError> {
        self.width = width;
        self.height = height;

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

// Reduces a picture by a whole factor. Caches keep the result.

/// Replaces each square of pixels by its rounded mean, in place. What remains at the edges, less than a new pixel, is dropped.
/// `factor` is at most 256, so that the sum of a column fits 16 bits.
fn reduce_by(factor: u32, image: &mut Image) {
    let area = factor * factor;
    let side = factor as usize;
    let bytes_per_row = 3 * image.width as usize;
    image.width /= factor;
    image.height /= factor;

    let mut columns = vec![0u16; bytes_per_row];
    let mut n_written = 0;
    for band in 0..image.height as usize {
        columns.fill(0);
        for row in image
            .pixels
            .chunks_exact(bytes_per_row)
            .skip(band * side)
            .take(side)
        {
            for (sum, level) in columns.iter_mut().zip(row) {
                *sum = sum.wrapping_add(u16::from(*level));
            }
        }

        for square in columns.as_chunks::<3>().0.chunks_exact(side) {
            let mut sums = [area / 2; 3];
            for column in square {
                sums = std::array::from_fn(|channel| sums[channel] + u32::from(column[channel]));
            }
            image.pixels[n_written..][..3].copy_from_slice(&sums.map(|sum| (sum / area) as u8));
            n_written += 3;
        }
    }
    image.pixels.truncate(n_written);
}

#[cfg(test)]
mod tests;

#[cfg(test)]
mod reduce_tests {
    use super::*;

    #[test]
    fn averages_squares_and_drops_the_edges() {
        let mut image = Image {
            width: 5,
            height: 5,
            pixels: (0..25).flat_map(|n| [n, 255, n % 2]).collect(),
        };
        reduce_by(2, &mut image);
        assert_eq!((image.width, image.height), (2, 2));
        assert_eq!(image.pixels, [3, 255, 1, 5, 255, 1, 13, 255, 1, 15, 255, 1]);
    }
}
