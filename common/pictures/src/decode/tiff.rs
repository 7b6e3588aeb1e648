//! Decodes the first page of a TIFF or BigTIFF file that is not a thumbnail, or the pages that hold the channels of its first picture.
//!
//! `page` reads what the tags say, `compression` inflates a strip or tile, and this module puts the values in their
//! places. The crate `tiff` does not serve: it lacks palettes and packed 12-bit values, ignores the fill order, and
//! decodes embedded JPEGs outside our limit on memory. A page that is not understood in every tag that changes its
//! picture is refused.

mod compression;
mod page;

use m2t_common::recipe::Bands;

use super::directory::{ByteOrder, Directory};
use super::orientation::Orientation;
use super::raster::{Alpha, Colors, PixelFormat, Raster};
use super::{DecodeError, Image, Stored};
use compression::Inflater;
use page::{Page, Predictor, tag};

const SUBFILE_TYPE: u16 = 254;
const DESCRIPTION: u16 = 270;
/// Bits of the subfile type: a reduced copy, and a mask.
const NOT_A_PAGE: u64 = 0b101;
/// Directories that are looked at. A damaged file may link them in a circle.
const MAX_DIRECTORIES: usize = 4096;

/// Whether the first page has values to which the range of a data set applies.
pub(super) fn is_deep(bytes: &[u8], bands: Bands) -> bool {
    let page = pages(bytes)
        .next()
        .and_then(|fields| Page::read(fields, bands).ok());
    page.is_some_and(|page| page.format.kind().is_some())
}

pub(super) fn read(bytes: &[u8], bands: Bands, image: &mut Image) -> Result<Stored, DecodeError> {
    Directory::first(bytes).ok_or(DecodeError::Truncated)?;
    let all = Vec::from_iter(pages(bytes));
    let only_thumbnails =
        || DecodeError::UnsupportedTiff("nothing but a thumbnail on their pages".to_owned());
    let fields = *all.first().ok_or_else(only_thumbnails)?;
    let page = Page::read(fields, bands)?;
    let channels = channel_pages(&page, &all, bands)?;
    let n_used = channels.len().max(1);
    // Many writers do not mark the levels of a pyramid as reduced copies.
    let is_smaller = |other: &Directory<'_>| {
        [tag::WIDTH, tag::HEIGHT].map(|side| other.number(side) < fields.number(side)) == [true; 2]
    };
    let n_pictures = all.iter().filter(|other| !is_smaller(other)).count();

    let size = image.set_size(page.width, page.height)?;
    let orientation = Orientation::of(&fields);
    let n_copies = if channels.is_empty() { 1 } else { n_used.max(3) + 1 };
    let of_pages = channels.iter().map(Page::memory).fold(page.memory(), u64::max);
    let needed = of_pages
        .saturating_mul(n_copies as u64)
        .saturating_add(size as u64 + orientation.memory(size));
    let turn = image.afford(needed, bytes)?;

    Ok(Stored {
        raster: if channels.is_empty() {
            raster(page, std::mem::take(&mut image.pixels))?
        } else {
            stack(channels)?
        },
        orientation,
        has_more_pages: n_pictures > n_used,
        has_channels_as_pages: n_used > 1,
        _turn: turn,
    })
}

/// Returns the pages with the channels of the first picture, if ImageJ or OME has saved each as a page. Otherwise returns none.
fn channel_pages<'a>(
    first: &Page<'a>,
    all: &[Directory<'a>],
    bands: Bands,
) -> Result<Vec<Page<'a>>, DecodeError> {
    let description = first
        .fields
        .field(DESCRIPTION)
        .map(|field| String::from_utf8_lossy(field.bytes));
    let layout = description.and_then(|description| channel_layout(&description));
    let Some((n_channels @ 2.., distance)) = layout.filter(|_| first.format.n_channels == 1 && all.len() > 1)
    else {
        return Ok(Vec::new());
    };
    if n_channels > 3 && bands.is_empty() {
        return Err(DecodeError::Channels(n_channels));
    }

    let shape = |page: &Page<'_>| {
        (
            page.width,
            page.height,
            page.format.n_channels,
            page.format.value_type,
        )
    };
    let mut pages = Vec::new();
    for channel in 0..n_channels {
        let fields = all.get(channel.saturating_mul(distance));
        let page = Page::read(
            *fields.ok_or(DecodeError::Tiff("the page of a channel is missing"))?,
            bands,
        )?;
        if shape(&page) != shape(first) {
            return Err(unsupported("channels of different sizes or types"));
        }
        pages.push(page);
    }
    Ok(pages)
}

/// Returns the number of channels in a description, and the pages from one to the next.
fn channel_layout(description: &str) -> Option<(usize, usize)> {
    let after = |key: &str| Some(description.split_once(key)?.1);
    let number = |key: &str| {
        after(key)?
            .split(|c: char| !c.is_ascii_digit())
            .next()?
            .parse::<usize>()
            .ok()
    };
    if let Some(n_channels) = number("\nchannels=") {
        return Some((n_channels, 1));
    }

    // OME lists the axes from the fastest, such as XYZCT.
    let order = after(" DimensionOrder=\"XY").unwrap_or_default();
    let faster = order.chars().take(2).take_while(|axis| *axis != 'C');
    let sizes = faster.filter_map(|axis| number(&format!(" Size{axis}=\"")));
    Some((number(" SizeC=\"")?, sizes.fold(1, usize::saturating_mul).max(1)))
}

/// Joins pages of one channel each. Two become red and green.
fn stack(pages: Vec<Page<'_>>) -> Result<Raster, DecodeError> {
    let format = PixelFormat {
        n_channels: pages.len().max(3),
        colors: Colors::Rgb,
        alpha: Alpha::Opaque,
        ..pages[0].format.clone()
    };
    let value_size = format.value_type.size();

    let mut bytes = vec![0; pages[0].width as usize * pages[0].height as usize * format.size()];
    for (channel, page) in pages.into_iter().enumerate() {
        let plane = raster(page, Vec::new())?.bytes;
        for (pixel, value) in bytes
            .chunks_exact_mut(format.size())
            .zip(plane.chunks_exact(value_size))
        {
            pixel[channel * value_size..][..value_size].copy_from_slice(value);
        }
    }
    Ok(Raster { bytes, format })
}

fn pages(bytes: &[u8]) -> impl Iterator<Item = Directory<'_>> {
    let all = std::iter::successors(Directory::first(bytes), Directory::next).take(MAX_DIRECTORIES);
    all.filter(|fields| fields.number(SUBFILE_TYPE).unwrap_or(0) & NOT_A_PAGE == 0)
}

/// Reuses the memory of `bytes`, if that is not much too large.
fn raster(page: Page<'_>, mut bytes: Vec<u8>) -> Result<Raster, DecodeError> {
    let width = page.width as usize;
    let height = page.height as usize;
    let chunk_width = page.chunk_width as usize;
    let chunk_height = page.chunk_height as usize;
    let n_across = width.div_ceil(chunk_width);
    let n_down = height.div_ceil(chunk_height);
    let value_size = page.format.value_type.size();
    let pixel_size = page.format.size();

    let size = width * height * pixel_size;
    if !(size..=2 * size).contains(&bytes.capacity()) {
        bytes = Vec::new();
    }
    bytes.resize(size, 0);

    let has_whole_values = page.bits as usize == 8 * value_size && page.predictor != Predictor::Float;
    let is_in_place = chunk_width == width && page.n_planes == 1 && has_whole_values;
    let mut inflater = Inflater::default();
    let mut chunk = Vec::new();
    let mut values = Vec::new();
    for (number, data) in page.chunks()?.enumerate() {
        let left = number % n_across * chunk_width;
        let top = number / n_across % n_down * chunk_height;
        let plane = number / (n_across * n_down);
        let chunk_size = chunk_height.min(height - top) * page.row_size();
        if is_in_place {
            let rows = &mut bytes[top * page.row_size()..][..chunk_size];
            inflater.inflate(&page, data?, rows)?;
            for row in rows.chunks_exact_mut(page.row_size()) {
                restore(&page, row, &mut values);
            }
            continue;
        }

        chunk.resize(chunk_size, 0);
        inflater.inflate(&page, data?, &mut chunk)?;

        for (y, row) in (top..).zip(chunk.chunks_exact_mut(page.row_size())) {
            let row = restore(&page, row, &mut values);
            let place = &mut bytes[y * width * pixel_size..][left * pixel_size..width * pixel_size];
            if page.n_planes == 1 {
                let n = place.len().min(row.len());
                place[..n].copy_from_slice(&row[..n]);
                continue;
            }
            let pixels = place.chunks_exact_mut(pixel_size);
            for (pixel, value) in pixels.zip(row.chunks_exact(value_size)) {
                pixel[plane * value_size..][..value_size].copy_from_slice(value);
            }
        }
    }

    let format = page.format;
    Ok(Raster { bytes, format })
}

/// Returns the values of a stored row, in whole bytes and little-endian. They are in `row` or in `spare`.
fn restore<'a>(page: &Page<'_>, row: &'a mut [u8], spare: &'a mut Vec<u8>) -> &'a [u8] {
    let size = page.format.value_type.size();
    let n_channels = page.n_chunk_channels();
    let n_values = page.chunk_width as usize * n_channels;
    spare.clear();

    if page.bits as usize != 8 * size {
        unpack(row, page.bits, size, spare);
        return &spare[..n_values * size];
    }

    if page.predictor == Predictor::Float {
        // The row holds differences of bytes: the highest byte of all values first, whatever the file's byte order.
        accumulate::<1>(row, n_channels);
        for value in 0..n_values {
            spare.extend((0..size).rev().map(|byte| row[byte * n_values + value]));
        }
        return spare;
    }

    if page.fields.order == ByteOrder::Big {
        row.chunks_exact_mut(size).for_each(<[u8]>::reverse);
    }
    match (page.predictor, size) {
        (Predictor::Horizontal, 1) => accumulate::<1>(row, n_channels),
        (Predictor::Horizontal, 2) => accumulate::<2>(row, n_channels),
        (Predictor::Horizontal, 4) => accumulate::<4>(row, n_channels),
        (Predictor::Horizontal, _) => accumulate::<8>(row, n_channels),
        _ => {}
    }
    row
}

/// Appends the values of `bits` bits each, the highest bit first, in `size` bytes each.
fn unpack(row: &[u8], bits: u32, size: usize, values: &mut Vec<u8>) {
    let mut held = 0u32;
    let mut n_held = 0;
    for &byte in row {
        held = held << 8 | u32::from(byte);
        n_held += 8;
        while n_held >= bits {
            n_held -= bits;
            let value = held >> n_held & ((1 << bits) - 1);
            values.extend_from_slice(&value.to_le_bytes()[..size]);
        }
    }
}

/// Adds to each integer of `N` bytes the one `distance` places before it.
///
/// The sum stays in a variable. Rust 1.95 vectorises a loop that reads it back from the row as if the values did not
/// depend on each other, which gives wrong pixels.
fn accumulate<const N: usize>(row: &mut [u8], distance: usize) {
    let (values, _) = row.as_chunks_mut::<N>();
    for channel in 0..distance {
        let mut sum = 0u64;
        for value in values.iter_mut().skip(channel).step_by(distance) {
            sum = sum.wrapping_add(ByteOrder::Little.number(value));
            value.copy_from_slice(&sum.to_le_bytes()[..N]);
        }
    }
}

fn unsupported(what: &str) -> DecodeError {
    DecodeError::UnsupportedTiff(what.to_owned())
}
