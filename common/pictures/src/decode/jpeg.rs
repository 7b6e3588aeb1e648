//! Decodes baseline and progressive JPEGs in grey, colour, CMYK and YCCK.
//!
//! zune-jpeg in strict mode decodes most files. The slower jpeg-decoder takes the few kinds that zune-jpeg
//! refuses or gets wrong ([`Frame::is_rare`]). Both get a copy of the file that `markers` reduced to the
//! image, so a broken profile or stray bytes between segments do no harm, as in Pillow.
//!
//! As in Pillow, a file without an end-of-image marker is truncated; one with the marker is accepted even if
//! its data end early. Arithmetic coding, which browsers lack too, and 12-bit samples are not supported.

mod markers;

use std::ops::RangeInclusive;

use jpeg_decoder::ColorTransform;
use zune_jpeg::JpegDecoder;
use zune_jpeg::zune_core::bytestream::ZCursor;
use zune_jpeg::zune_core::colorspace::ColorSpace;
use zune_jpeg::zune_core::options::DecoderOptions;

use super::orientation::Orientation;
use super::raster::{PixelFormat, Raster, rgb_of_inks};
use super::values::ValueType;
use super::{DecodeError, Image, ImageKind, Stored};
use markers::{Frame, Markers};

/// Larger buffers are not kept for the next picture, so that one huge picture does not occupy memory forever.
const MAX_REUSED_BYTES: usize = 32 << 20;

#[derive(Debug, Default)]
pub(super) struct Buffers {
    markers: Markers,
    /// Copy of a file, reduced to the image.
    alone: Vec<u8>,
}

/// What a TIFF page expects of the JPEG in one of its strips or tiles.
pub(super) struct Chunk {
    pub(super) width: u32,
    pub(super) heights: RangeInclusive<u32>,
    pub(super) n_channels: usize,
    /// Whether the page says that three components are red, green and blue.
    pub(super) is_rgb: bool,
}

/// Colour space of the stored components.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Colors {
    Grey,
    YCbCr,
    Rgb,
    Cmyk,
    Ycck,
}

/// Reads the picture as it is stored, in RGB, and sets the size of `image`. Reuses the memory of its pixels.
pub(super) fn read(bytes: &[u8], buffers: &mut Buffers, image: &mut Image) -> Result<Stored, DecodeError> {
    let markers = &mut buffers.markers;
    markers.read(bytes)?;
    let frame = markers.frame.as_ref().ok_or(DecodeError::Truncated)?;
    let size = image.set_size(frame.width, frame.height)?;
    let colors = colors(markers, frame)?;

    let orientation = markers.orientation.unwrap_or_default();
    let turn = image.afford(frame.memory(markers.n_scans) + orientation.memory(size), bytes)?;

    decode_frame(bytes, colors, buffers, &mut image.pixels)?;
    Ok(Stored {
        raster: Raster {
            bytes: std::mem::take(&mut image.pixels),
            format: PixelFormat::plain(ValueType::U8, 3),
        },
        orientation,
        has_channels_as_pages: false,
        has_more_pages: false,
        _turn: turn,
    })
}

/// Sets the stored size of `image` and returns its orientation, without decoding it.
pub(super) fn read_header(bytes: &[u8], image: &mut Image) -> Result<Orientation, DecodeError> {
    let mut markers = Markers::default();
    markers.read(bytes)?;
    let frame = markers.frame.as_ref().ok_or(DecodeError::Truncated)?;
    image.set_size(frame.width, frame.height)?;
    Ok(markers.orientation.unwrap_or_default())
}

/// Decodes a strip or tile of a TIFF page to RGB. The caller has afforded the memory for a JPEG as `expected`.
pub(super) fn decode_chunk(
    bytes: &[u8],
    expected: &Chunk,
    buffers: &mut Buffers,
    pixels: &mut Vec<u8>,
) -> Result<(), DecodeError> {
    let markers = &mut buffers.markers;
    markers.read(bytes)?;
    let frame = markers.frame.as_ref().ok_or(DecodeError::Truncated)?;
    let has_size = frame.width == expected.width && expected.heights.contains(&frame.height);
    if !has_size || frame.components.len() != expected.n_channels {
        return Err(DecodeError::Tiff("a JPEG in it does not fit its strip or tile"));
    }

    let is_unmarked = !markers.jfif && markers.adobe.is_none();
    let colors = match colors(markers, frame)? {
        Colors::YCbCr if expected.is_rgb && is_unmarked => Colors::Rgb,
        colors => colors,
    };
    decode_frame(bytes, colors, buffers, pixels)
}

/// Decodes the file whose markers are in `buffers`.
fn decode_frame(
    bytes: &[u8],
    colors: Colors,
    buffers: &mut Buffers,
    pixels: &mut Vec<u8>,
) -> Result<(), DecodeError> {
    let Buffers { markers, alone } = buffers;
    let frame = markers.frame.as_ref().ok_or(DecodeError::Truncated)?;
    let size = 3 * frame.width as usize * frame.height as usize;

    // Where a file ends early, the picture must be black, not show the previous picture.
    pixels.clear();
    if pixels.capacity() > MAX_REUSED_BYTES.max(size) {
        pixels.shrink_to(size);
    }

    if frame.is_rare(markers.n_scans) {
        markers.image_alone(bytes, adobe_transform(colors), alone);
        decode_rare(alone, frame, colors, pixels)?;
        return (pixels.len() == size).then_some(()).ok_or(DecodeError::Truncated);
    }

    // zune-jpeg does not recognise plain RGB by the Adobe marker. Without a marker, it passes three components
    // through if YCbCr is requested.
    let transform = adobe_transform(colors).filter(|_| frame.components.len() == 4);
    let space = match colors {
        Colors::Rgb if !frame.is_named_rgb() => ColorSpace::YCbCr,
        _ => ColorSpace::RGB,
    };
    markers.image_alone(bytes, transform, alone);
    pixels.resize(size, 0);
    decode_common(alone, space, pixels)
}

/// Distinguishes JPEGs by their number of components. A truncated file is still a JPEG.
pub(super) fn kind(bytes: &[u8]) -> ImageKind {
    let mut markers = Markers::default();
    let frame = markers.read(bytes).ok().and(markers.frame);
    match frame.map(|frame| frame.components.len()) {
        Some(1) => ImageKind::GreyJpeg,
        Some(4) => ImageKind::CmykJpeg,
        _ => ImageKind::Jpeg,
    }
}

/// Determines the colour space by libjpeg's rules.
fn colors(markers: &Markers, frame: &Frame) -> Result<Colors, DecodeError> {
    // The order matters: with three components, JFIF comes before the Adobe marker and the components' names.
    match (frame.components.len(), markers.adobe) {
        (1, _) => Ok(Colors::Grey),
        (3, _) if markers.jfif => Ok(Colors::YCbCr),
        (3, Some(0)) => Ok(Colors::Rgb),
        (3, None) if frame.is_named_rgb() => Ok(Colors::Rgb),
        (3, _) => Ok(Colors::YCbCr),
        (4, None | Some(0)) => Ok(Colors::Cmyk),
        (4, Some(_)) => Ok(Colors::Ycck),
        _ => Err(DecodeError::Unsupported(
            "JPEGs of two or of more than four components",
        )),
    }
}

fn decode_common(image: &[u8], space: ColorSpace, pixels: &mut [u8]) -> Result<(), DecodeError> {
    let options = DecoderOptions::default()
        .set_strict_mode(true)
        .set_max_width(usize::from(u16::MAX))
        .set_max_height(usize::from(u16::MAX))
        .jpeg_set_out_colorspace(space);
    let mut decoder = JpegDecoder::new_with_options(ZCursor::new(image), options);
    decoder.decode_into(pixels).map_err(DecodeError::Jpeg)
}

fn adobe_transform(colors: Colors) -> Option<u8> {
    match colors {
        Colors::Grey => None,
        Colors::Rgb | Colors::Cmyk => Some(0),
        Colors::YCbCr => Some(1),
        Colors::Ycck => Some(2),
    }
}

fn decode_rare(image: &[u8], frame: &Frame, colors: Colors, rgb: &mut Vec<u8>) -> Result<(), DecodeError> {
    let mut decoder = jpeg_decoder::Decoder::new(image);
    // The decoder's buffer has up to four components per pixel.
    decoder.set_max_decoding_buffer_size(4 * frame.width as usize * frame.height as usize);

    // The decoder's own conversion depends on the processor, and believes the components' names more than the markers.
    // So it passes three components through, unless it would refuse them.
    if matches!(colors, Colors::YCbCr | Colors::Rgb) && !frame.is_named_big_gamut() {
        decoder.set_color_transform(ColorTransform::RGB);
    }
    let pixels = decoder.decode().map_err(DecodeError::RareJpeg)?;

    match colors {
        Colors::Grey => rgb.extend(pixels.iter().flat_map(|&value| [value; 3])),
        Colors::YCbCr => rgb.extend(pixels.as_chunks().0.iter().flat_map(|&pixel| rgb_of_ycbcr(pixel))),
        Colors::Rgb => rgb.extend(&pixels),
        Colors::Cmyk | Colors::Ycck => {
            rgb.extend(pixels.as_chunks().0.iter().flat_map(|&ink| rgb_of_inks(ink)));
        }
    }
    Ok(())
}

/// Converts by ITU-R BT.601, in integers so that every processor gets the same bytes.
fn rgb_of_ycbcr(pixel: [u8; 3]) -> [u8; 3] {
    const N_PLACES: u32 = 20;
    let luma = (i32::from(pixel[0]) << N_PLACES) + (1 << (N_PLACES - 1));
    let blue = i32::from(pixel[1]) - 128;
    let red = i32::from(pixel[2]) - 128;

    // The factors are 1.402, 0.34414, 0.71414 and 1.772.
    let sums = [
        luma + red * 1_470_104,
        luma - blue * 360_857 - red * 748_830,
        luma + blue * 1_858_077,
    ];
    sums.map(|sum| (sum >> N_PLACES).clamp(0, 255) as u8)
}
