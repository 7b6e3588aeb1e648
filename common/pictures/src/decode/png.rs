//! Decodes PNGs of any colour type and depth.
//!
//! Of an animation, the first picture is used. A missing closing chunk is accepted; picture data that are incomplete
//! or have a wrong checksum are errors.

use std::borrow::Cow;
use std::io::{Cursor, ErrorKind};

use png::{BitDepth, ColorType, Decoder, DecodingError, Limits, Transformations};

use super::orientation::Orientation;
use super::raster::{Colors, PixelFormat, Raster};
use super::values::ValueType;
use super::{DecodeError, Image, Stored};

const END: [u8; 12] = *b"\0\0\0\0IEND\xAE\x42\x60\x82";
/// Position of the bit depth in a file.
const DEPTH_AT: usize = 24;

pub(super) fn is_deep(bytes: &[u8]) -> bool {
    bytes.get(DEPTH_AT) == Some(&16)
}

pub(super) fn has_palette(bytes: &[u8]) -> bool {
    bytes.get(DEPTH_AT + 1) == Some(&(ColorType::Indexed as u8))
}

pub(super) fn read(bytes: &[u8], image: &mut Image) -> Result<Stored, DecodeError> {
    let bytes = closed(bytes);
    let mut decoder = decoder(&bytes, Transformations::EXPAND);
    let header = decoder.read_header_info().map_err(error)?;

    let width = header.width;
    let height = header.height;
    let size = image.set_size(width, height)?;
    let exif = chunk(&bytes, *b"eXIf");
    let orientation = exif.map_or(Orientation::UPRIGHT, Orientation::of_exif);

    let mut reader = decoder.read_info().map_err(error)?;
    let too_large = DecodeError::TooLarge { width, height };
    let raw_size = reader.output_buffer_size().ok_or(too_large)?;
    let (color, depth) = reader.output_color_type();
    let is_rgb = (color, depth) == (ColorType::Rgb, BitDepth::Eight);
    let of_rgb = if is_rgb { 0 } else { size as u64 };
    let turn = image.afford(raw_size as u64 + of_rgb + orientation.memory(size), &bytes)?;

    let mut raw = vec![0; raw_size];
    reader.next_frame(&mut raw).map_err(error)?;
    let value_type = match depth {
        BitDepth::Sixteen => {
            raw.chunks_exact_mut(2).for_each(<[u8]>::reverse);
            ValueType::U16
        }
        _ => ValueType::U8,
    };

    let format = PixelFormat::plain(value_type, color.samples());
    Ok(Stored {
        raster: Raster { bytes: raw, format },
        orientation,
        has_channels_as_pages: false,
        has_more_pages: reader
            .info()
            .animation_control
            .is_some_and(|all| all.num_frames > 1),
        _turn: turn,
    })
}

/// Reads a file that has a palette, and keeps its indices.
pub(super) fn read_indices(bytes: &[u8], image: &mut Image) -> Result<Stored, DecodeError> {
    let bytes = closed(bytes);
    let mut decoder = decoder(&bytes, Transformations::IDENTITY);
    let (width, height) = decoder.read_header_info().map_err(error)?.size();
    let size = image.set_size(width, height)?;
    let turn = image.afford(size as u64, &bytes)?;

    let mut reader = decoder.read_info().map_err(error)?;
    let mut packed = vec![
        0;
        reader
            .output_buffer_size()
            .ok_or(DecodeError::TooLarge { width, height })?
    ];
    let frame = reader.next_frame(&mut packed).map_err(error)?;
    let bits = frame.bit_depth as usize;
    let mut indices = Vec::with_capacity(size / 3);
    for row in packed.chunks_exact(frame.line_size) {
        indices.extend((0..width as usize).map(|x| (row[x * bits / 8] << (x * bits % 8)) >> (8 - bits)));
    }

    let mut colors = reader
        .info()
        .palette
        .as_deref()
        .unwrap_or_default()
        .as_chunks()
        .0
        .to_vec();
    colors.resize(256, [0; 3]);
    let format = PixelFormat {
        colors: Colors::Palette(colors),
        ..PixelFormat::plain(ValueType::U8, 1)
    };
    Ok(Stored {
        raster: Raster {
            bytes: indices,
            format,
        },
        orientation: chunk(&bytes, *b"eXIf").map_or(Orientation::UPRIGHT, Orientation::of_exif),
        has_channels_as_pages: false,
        has_more_pages: false,
        _turn: turn,
    })
}

fn decoder(bytes: &[u8], transformations: Transformations) -> Decoder<Cursor<&[u8]>> {
    let mut decoder = Decoder::new_with_limits(Cursor::new(bytes), Limits { bytes: 1 << 31 });
    decoder.set_transformations(transformations);
    decoder.set_ignore_text_chunk(true);
    decoder.set_ignore_iccp_chunk(true);
    decoder
}

/// Returns the content of the first chunk of that name. It may follow the picture data.
fn chunk(file: &[u8], name: [u8; 4]) -> Option<&[u8]> {
    let mut rest = file.get(8..)?;
    while !rest.starts_with(&END) {
        let (length, after) = rest.split_first_chunk()?;
        let length = u32::from_be_bytes(*length) as usize;
        if let Some(content) = after.strip_prefix(&name) {
            return content.get(..length);
        }
        rest = after.get(length + 8..)?;
    }
    None
}

/// Completes the closing chunk if it is missing or cut off.
fn closed(bytes: &[u8]) -> Cow<'_, [u8]> {
    let mut at = 8;
    while let Some(rest) = bytes.get(at..).filter(|rest| !rest.starts_with(&END)) {
        if END.starts_with(rest) {
            return Cow::Owned([&bytes[..at], &END].concat());
        }
        let Some(length) = rest.first_chunk() else { break };
        at += 12 + u32::from_be_bytes(*length) as usize;
    }
    Cow::Borrowed(bytes)
}

fn error(error: DecodingError) -> DecodeError {
    match error {
        DecodingError::IoError(error) if error.kind() == ErrorKind::UnexpectedEof => DecodeError::Truncated,
        error => DecodeError::Png(error),
    }
}
