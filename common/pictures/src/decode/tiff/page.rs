//! What the tags of a TIFF page say about its picture and how it is stored (TIFF 6.0 and its technical notes).

use m2t_common::recipe::Bands;

use super::super::DecodeError;
use super::super::directory::Directory;
use super::super::raster::{Alpha, Colors, PixelFormat};
use super::super::values::ValueType;
use super::unsupported;

/// Numbers of the tags.
pub(super) mod tag {
    pub(crate) const WIDTH: u16 = 256;
    pub(crate) const HEIGHT: u16 = 257;
    pub(super) const BITS: u16 = 258;
    pub(super) const COMPRESSION: u16 = 259;
    pub(super) const PHOTOMETRIC: u16 = 262;
    pub(super) const FILL_ORDER: u16 = 266;
    pub(super) const CHANNELS: u16 = 277;
    pub(super) const ROWS_PER_STRIP: u16 = 278;
    pub(super) const PLANAR: u16 = 284;
    pub(super) const PREDICTOR: u16 = 317;
    pub(super) const PALETTE: u16 = 320;
    pub(super) const TILE_WIDTH: u16 = 322;
    pub(super) const TILE_HEIGHT: u16 = 323;
    pub(super) const INK_SET: u16 = 332;
    pub(super) const EXTRA_CHANNELS: u16 = 338;
    pub(super) const VALUE_FORMAT: u16 = 339;
    pub(super) const DEPTH: u16 = 32997;
    pub(super) const GDAL_NO_DATA: u16 = 42113;
    /// Offsets and sizes.
    pub(super) const STRIPS: [u16; 2] = [273, 279];
    pub(super) const TILES: [u16; 2] = [324, 325];
}

/// Photometric interpretations.
const MIN_IS_WHITE: u32 = 0;
const MIN_IS_BLACK: u32 = 1;
pub(super) const RGB: u32 = 2;
const PALETTE: u32 = 3;
const INKS: u32 = 5;
const Y_CB_CR: u32 = 6;

/// The tag with the number of channels has 16 bits.
const MAX_BANDS: usize = u16::MAX as usize;

/// Upper limit of the memory that decoding a JPEG takes for a pixel, in bytes.
const JPEG_MEMORY: u128 = 16;

/// A chunk is a strip or a tile. Chunks go row by row, and plane by plane.
pub(super) struct Page<'a> {
    pub(super) fields: Directory<'a>,
    pub(super) width: u32,
    pub(super) height: u32,
    pub(super) format: PixelFormat,
    pub(super) photometric: u32,
    /// Bits of a stored value.
    pub(super) bits: u32,
    /// 1, or the number of channels if each has its own chunks.
    pub(super) n_planes: usize,
    pub(super) chunk_width: u32,
    pub(super) chunk_height: u32,
    pub(super) compression: Compression,
    pub(super) predictor: Predictor,
    /// Whether the bits of each byte are stored from the lowest to the highest.
    pub(super) is_bit_reversed: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Compression {
    None,
    /// CCITT group 4.
    Fax,
    Lzw,
    Jpeg,
    Deflate,
    PackBits,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Predictor {
    None,
    Horizontal,
    Float,
}

impl<'a> Page<'a> {
    /// Channels without a known meaning are refused, unless `bands` will select among them.
    pub(super) fn read(fields: Directory<'a>, bands: Bands) -> Result<Self, DecodeError> {
        let width = size(&fields, tag::WIDTH)?;
        let height = size(&fields, tag::HEIGHT)?;
        let (chunk_width, chunk_height) = if fields.has(tag::TILE_WIDTH) {
            (size(&fields, tag::TILE_WIDTH)?, size(&fields, tag::TILE_HEIGHT)?)
        } else {
            let n_rows = number(&fields, tag::ROWS_PER_STRIP, height)?;
            (width, n_rows.clamp(1, height))
        };
        if number(&fields, tag::DEPTH, 1)? > 1 {
            return Err(unsupported("volumes"));
        }

        let compression = Compression::of(number(&fields, tag::COMPRESSION, 1)?)?;
        let photometric = number(&fields, tag::PHOTOMETRIC, u32::MAX)?;
        let bits = number(&fields, tag::BITS, 1)?;
        let format = format(&fields, photometric, bits, bands)?;
        let is_planar = number(&fields, tag::PLANAR, 1)? == 2;
        let predictor = match (number(&fields, tag::PREDICTOR, 1)?, compression) {
            (1, _) | (_, Compression::None) => Predictor::None,
            (2, Compression::Lzw | Compression::Deflate) => Predictor::Horizontal,
            (3, Compression::Lzw | Compression::Deflate) => Predictor::Float,
            (other, _) => return Err(unsupported(&format!("predictor {other} in this compression"))),
        };

        let page = Self {
            fields,
            width,
            height,
            n_planes: if is_planar { format.n_channels } else { 1 },
            format,
            photometric,
            bits,
            chunk_width,
            chunk_height,
            compression,
            predictor,
            is_bit_reversed: number(&fields, tag::FILL_ORDER, 1)? == 2,
        };
        page.check().map(|()| page)
    }

    /// Refuses tags that are understood one by one, but not together.
    fn check(&self) -> Result<(), DecodeError> {
        let is_jpeg = self.compression == Compression::Jpeg;
        let is_packed = self.bits as usize != 8 * self.format.value_type.size();
        let n_channels = self.n_chunk_channels();

        let problem = if self.photometric == Y_CB_CR && !(is_jpeg && n_channels == 3) {
            "YCbCr colours outside JPEG"
        } else if is_jpeg && self.bits != 8 {
            "JPEG of other than 8 bits"
        } else if is_jpeg && n_channels != 1 && (n_channels != 3 || self.format.colors != Colors::Rgb) {
            "JPEG of other than grey or RGB"
        } else if self.compression == Compression::Fax && (self.bits != 1 || n_channels != 1) {
            "fax compression of more than one bit"
        } else if is_packed && self.predictor != Predictor::None {
            "a predictor on packed values"
        } else {
            return Ok(());
        };
        Err(unsupported(problem))
    }

    /// Upper limit of the memory for the stored values and one chunk, in bytes. It counts the padding of all tiles,
    /// and so limits the work too.
    pub(super) fn memory(&self) -> u64 {
        let padded = |side: u32, chunk: u32| u128::from(side.div_ceil(chunk)) * u128::from(chunk);
        let n_pixels = padded(self.width, self.chunk_width) * padded(self.height, self.chunk_height);
        let pixel_size = self.format.size() as u128;
        let of_jpeg = if self.compression == Compression::Jpeg {
            JPEG_MEMORY
        } else {
            0
        };

        // A row may be held twice, and a JPEG has up to 16 rows of padding.
        let n_chunk_pixels = u128::from(self.chunk_width) * (u128::from(self.chunk_height) + 16);
        u64::try_from(n_pixels * pixel_size + n_chunk_pixels * (pixel_size + of_jpeg)).unwrap_or(u64::MAX)
    }

    pub(super) fn n_chunk_channels(&self) -> usize {
        self.format.n_channels / self.n_planes
    }

    /// Bytes of a row of an inflated chunk.
    pub(super) fn row_size(&self) -> usize {
        (self.chunk_width as usize * self.n_chunk_channels() * self.bits as usize).div_ceil(8)
    }

    /// Returns the stored bytes of each chunk.
    pub(super) fn chunks(&self) -> Result<impl Iterator<Item = Result<&'a [u8], DecodeError>>, DecodeError> {
        let fields = self.fields;
        let tags = if fields.has(tag::TILES[0]) {
            tag::TILES
        } else {
            tag::STRIPS
        };
        let [Some(offsets), Some(sizes)] = tags.map(|tag| fields.field(tag)) else {
            return Err(DecodeError::Tiff("the positions of its data are missing"));
        };

        let n_across = self.width.div_ceil(self.chunk_width) as usize;
        let n_chunks = n_across * self.height.div_ceil(self.chunk_height) as usize * self.n_planes;
        let places = offsets.numbers().zip(sizes.numbers());
        if places.len() != n_chunks {
            return Err(DecodeError::Tiff("its strips or tiles do not cover the picture"));
        }
        Ok(places.map(move |(offset, size)| fields.part(offset, size).ok_or(DecodeError::Truncated)))
    }
}

impl Compression {
    fn of(code: u32) -> Result<Self, DecodeError> {
        let name = match code {
            1 => return Ok(Self::None),
            4 => return Ok(Self::Fax),
            5 => return Ok(Self::Lzw),
            7 => return Ok(Self::Jpeg),
            8 | 32946 => return Ok(Self::Deflate),
            32773 => return Ok(Self::PackBits),
            2 | 3 => "CCITT group 3",
            6 => "old-style JPEG",
            33003..=33005 | 34712 => "JPEG 2000",
            34887 => "LERC",
            34925 => "LZMA",
            34926 | 50000 => "Zstandard",
            34927 | 50001 => "WebP",
            50002 | 52546 => "JPEG XL",
            _ => return Err(unsupported(&format!("the compression {code}"))),
        };
        Err(unsupported(&format!("{name} compression")))
    }
}

fn format(
    fields: &Directory<'_>,
    photometric: u32,
    bits: u32,
    bands: Bands,
) -> Result<PixelFormat, DecodeError> {
    let n_channels = number(fields, tag::CHANNELS, 1)? as usize;
    let value_type = value_type(fields, bits)?;

    // What the last channel is, if it is no colour. Without the tag, viewers take it for alpha.
    let last_extra = fields
        .field(tag::EXTRA_CHANNELS)
        .and_then(|extra| extra.numbers().last());
    let alpha = match last_extra {
        Some(1) => Alpha::Premultiplied,
        Some(2) | None => Alpha::Assumed,
        Some(_) => Alpha::Opaque,
    };
    let has_alpha = matches!(last_extra, Some(1 | 2));

    // The order matters: selected bands come first, because they admit channels that later arms refuse.
    let (colors, alpha) = match (photometric, n_channels) {
        (MIN_IS_WHITE | MIN_IS_BLACK | RGB, 2 | 4..=MAX_BANDS) if !bands.is_empty() => {
            (Colors::Grey, Alpha::Opaque)
        }
        (_, 5..) => return Err(DecodeError::Channels(n_channels)),
        (MIN_IS_WHITE, 1) => (Colors::InvertedGrey, Alpha::Opaque),
        (MIN_IS_BLACK, 1) => (Colors::Grey, Alpha::Opaque),
        (MIN_IS_WHITE, 2) if has_alpha => (Colors::InvertedGrey, alpha),
        (MIN_IS_BLACK, 2) if has_alpha => (Colors::Grey, alpha),
        // GDAL writes three bands of more than 8 bits as grey with two more channels.
        (MIN_IS_BLACK, 3) if !has_alpha => (Colors::Rgb, Alpha::Opaque),
        (MIN_IS_WHITE | MIN_IS_BLACK, 2..) => return Err(DecodeError::Channels(n_channels)),
        (RGB | Y_CB_CR, 3) => (Colors::Rgb, Alpha::Opaque),
        (RGB, 4) => (Colors::Rgb, alpha),
        (PALETTE, 1) if value_type == ValueType::U8 => (palette(fields, bits)?, Alpha::Opaque),
        (PALETTE, 2) if bits == 8 && value_type == ValueType::U8 => (palette(fields, bits)?, alpha),
        (INKS, 4) if number(fields, tag::INK_SET, 1)? == 1 => (Colors::Cmyk, Alpha::Opaque),
        _ => return Err(unsupported("other colours than grey, RGB, CMYK or a palette")),
    };

    let colors = match colors {
        Colors::Grey | Colors::InvertedGrey if bits < 8 && n_channels == 1 => greys(bits, &colors),
        _ if bits < 8 && n_channels > 1 => return Err(unsupported("several channels of fewer than 8 bits")),
        colors => colors,
    };

    Ok(PixelFormat {
        value_type,
        nominal: value_type.nominal_range(bits),
        n_channels,
        colors,
        alpha,
        no_data: no_data(fields, value_type),
    })
}

fn value_type(fields: &Directory<'_>, bits: u32) -> Result<ValueType, DecodeError> {
    let of_channels = [tag::BITS, tag::VALUE_FORMAT].map(|tag| fields.field(tag));
    for field in of_channels.into_iter().flatten() {
        if field.numbers().min() != field.numbers().max() {
            return Err(unsupported("channels of different types"));
        }
    }

    // Unsigned, signed, floating point; 4 is "undefined", which readers take as unsigned.
    Ok(match (number(fields, tag::VALUE_FORMAT, 1)?, bits) {
        (1 | 4, 1..=8) => ValueType::U8,
        (1 | 4, 9..=16) => ValueType::U16,
        (1 | 4, 32) => ValueType::U32,
        (1 | 4, 64) => ValueType::U64,
        (2, 8) => ValueType::I8,
        (2, 16) => ValueType::I16,
        (2, 32) => ValueType::I32,
        (2, 64) => ValueType::I64,
        (3, 16) => ValueType::F16,
        (3, 32) => ValueType::F32,
        (3, 64) => ValueType::F64,
        (format, _) => return Err(unsupported(&format!("{bits}-bit values of format {format}"))),
    })
}

fn palette(fields: &Directory<'_>, bits: u32) -> Result<Colors, DecodeError> {
    let n = 1 << bits;
    let field = fields
        .field(tag::PALETTE)
        .filter(|field| field.numbers().len() == 3 * n);
    let values: Vec<u64> = field
        .ok_or(DecodeError::Tiff("its palette is missing"))?
        .numbers()
        .collect();

    // The values have 16 bits, but some programs write 8.
    let shift = if values.iter().all(|value| *value < 256) {
        0
    } else {
        8
    };
    let color = |index: usize| [0, n, 2 * n].map(|channel| (values[channel + index] >> shift) as u8);
    Ok(Colors::Palette((0..n).map(color).collect()))
}

fn greys(bits: u32, colors: &Colors) -> Colors {
    let last = (1u32 << bits) - 1;
    let mut greys: Vec<_> = (0..=last).map(|value| [(value * 255 / last) as u8; 3]).collect();
    if *colors == Colors::InvertedGrey {
        greys.reverse();
    }
    Colors::Palette(greys)
}

fn no_data(fields: &Directory<'_>, value_type: ValueType) -> Option<f64> {
    let text = str::from_utf8(fields.field(tag::GDAL_NO_DATA)?.bytes).ok()?;
    let value: f64 = text.trim_matches(['\0', ' ']).parse().ok()?;
    let is_single = value_type == ValueType::F32;
    Some(if is_single { f64::from(value as f32) } else { value })
}

/// Returns the first value of a tag, or `default` without the tag.
fn number(fields: &Directory<'_>, tag: u16, default: u32) -> Result<u32, DecodeError> {
    if !fields.has(tag) {
        return Ok(default);
    }
    let value = fields.number(tag).and_then(|value| u32::try_from(value).ok());
    value.ok_or(DecodeError::Tiff("a tag cannot be read"))
}

fn size(fields: &Directory<'_>, tag: u16) -> Result<u32, DecodeError> {
    match number(fields, tag, 0)? {
        0 => Err(DecodeError::Tiff("a width or height is missing")),
        size => Ok(size),
    }
}
