//! Decodes WebP, BMP, GIF and PNM files, to the bit as Pillow does. Only BMPs with 16 bits per pixel may differ, by
//! one level. Of an animation, the first picture is used.

use std::io::{Cursor, ErrorKind};

use image::codecs::pnm::PnmDecoder;
use image::{ImageDecoder, ImageError, ImageFormat, ImageReader, Limits};
use m2t_common::recipe::ValueRange;
use memchr::memmem;

use super::directory::ByteOrder;
use super::orientation::Orientation;
use super::raster::{Alpha, PixelFormat, Raster};
use super::values::ValueType;
use super::{DecodeError, Image, Stored};

/// The block that makes a GIF loop follows header and palette, within this many bytes.
const GIF_HEAD: usize = 1024;

pub(super) fn read(bytes: &[u8], format: ImageFormat, image: &mut Image) -> Result<Stored, DecodeError> {
    let mut reader = ImageReader::with_format(Cursor::new(bytes), format);
    // `afford` limits the memory.
    reader.limits(Limits::no_limits());
    let mut decoder = reader.into_decoder().map_err(error)?;

    let (width, height) = decoder.dimensions();
    let size = image.set_size(width, height)?;
    if size == 0 {
        return Err(DecodeError::Unsupported("pictures without a pixel"));
    }
    let exif = webp_chunk(bytes, *b"EXIF");
    let orientation = exif.map_or(Orientation::UPRIGHT, Orientation::of_exif);

    let mut needed = decoder.total_bytes() + size as u64 + orientation.memory(size);
    if format == ImageFormat::Gif {
        // The first frame may need a buffer of its own, and declares its own size.
        let mut limits = Limits::no_limits();
        limits.max_alloc = Some(decoder.total_bytes() + (1 << 20));
        decoder.set_limits(limits).map_err(error)?;
        needed += decoder.total_bytes();
    }
    let turn = image.afford(needed, bytes)?;

    let mut raster = raster(decoder)?;
    match format {
        ImageFormat::Pnm if raster.format.value_type == ValueType::U16 => unscale(&mut raster, bytes)?,
        // Many programs fill the fourth byte of a BMP with zeros, and viewers then ignore it.
        ImageFormat::Bmp if is_invisible(&raster) => raster.format.alpha = Alpha::Opaque,
        _ => {}
    }

    let loops = memmem::find(&bytes[..bytes.len().min(GIF_HEAD)], b"\x0bNETSCAPE2.0").is_some();
    Ok(Stored {
        raster,
        orientation,
        has_channels_as_pages: false,
        has_more_pages: (format == ImageFormat::Gif && loops) || webp_chunk(bytes, *b"ANIM").is_some(),
        _turn: turn,
    })
}

fn raster(decoder: impl ImageDecoder) -> Result<Raster, DecodeError> {
    let color = decoder.color_type();
    let is_deep = color.bytes_per_pixel() > color.channel_count();
    let mut bytes = vec![0; decoder.total_bytes() as usize];
    decoder.read_image(&mut bytes).map_err(error)?;
    // The library's 16-bit values have the processor's byte order.
    if is_deep && cfg!(target_endian = "big") {
        bytes.chunks_exact_mut(2).for_each(<[u8]>::reverse);
    }

    let value_type = if is_deep { ValueType::U16 } else { ValueType::U8 };
    let format = PixelFormat::plain(value_type, color.channel_count().into());
    Ok(Raster { bytes, format })
}

/// Restores the values of a PNM file, which the library stretches from the header's maximum to 65535.
fn unscale(raster: &mut Raster, file: &[u8]) -> Result<(), DecodeError> {
    let maximum = PnmDecoder::new(file).map_err(error)?.header().maximal_sample();
    for value in raster.bytes.as_chunks_mut::<2>().0 {
        let stretched = u32::from(u16::from_le_bytes(*value));
        *value = (((stretched * maximum + 32_767) / 65_535) as u16).to_le_bytes();
    }
    raster.format.nominal = ValueRange::new(0.0, maximum.into()).unwrap_or(raster.format.nominal);
    Ok(())
}

fn is_invisible(raster: &Raster) -> bool {
    let mut pixels = raster.bytes.chunks_exact(4);
    raster.format.n_channels == 4 && pixels.all(|pixel| pixel[3] == 0)
}

/// Returns the content of the first chunk of that name, if the file is a WebP.
fn webp_chunk(file: &[u8], name: [u8; 4]) -> Option<&[u8]> {
    let mut rest = file.strip_prefix(b"RIFF")?.get(8..)?;
    loop {
        let (header, after) = rest.split_first_chunk::<8>()?;
        let length = ByteOrder::Little.number(&header[4..]) as usize;
        if header[..4] == name {
            return after.get(..length);
        }
        rest = after.get(length.next_multiple_of(2)..)?;
    }
}

fn error(error: ImageError) -> DecodeError {
    match error {
        ImageError::IoError(error) if error.kind() == ErrorKind::UnexpectedEof => DecodeError::Truncated,
        error => DecodeError::Other(error),
    }
}
