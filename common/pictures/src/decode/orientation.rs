//! Turns a picture upright, as its EXIF or TIFF tag says.

use super::Image;
use super::directory::Directory;

const TAG: u16 = 274;
/// Number of rows that are transposed together, so that they stay in the cache of the processor.
const BLOCK: usize = 32;

/// A value of the tag, 1 to 8.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Orientation(u64);

impl Default for Orientation {
    fn default() -> Self {
        Self::UPRIGHT
    }
}

impl Orientation {
    pub const UPRIGHT: Self = Self(1);

    /// Like viewers, takes a picture with a damaged block or an unknown value as upright.
    pub(super) fn of_exif(block: &[u8]) -> Self {
        let block = block.strip_prefix(b"Exif\0\0").unwrap_or(block);
        Directory::first(block).map_or(Self::UPRIGHT, |fields| Self::of(&fields))
    }

    pub(super) fn of(fields: &Directory<'_>) -> Self {
        fields.number(TAG).map_or(Self::UPRIGHT, Self::of_value)
    }

    pub(super) fn of_value(value: u64) -> Self {
        match value {
            1..=8 => Self(value),
            _ => Self::UPRIGHT,
        }
    }

    /// Memory that turning takes beside the picture, which has `size` bytes.
    pub(super) fn memory(self, size: usize) -> u64 {
        if self.swaps_sides() { size as u64 } else { 0 }
    }

    pub(super) fn apply(self, image: &mut Image) {
        if self == Self::UPRIGHT || image.pixels.is_empty() {
            return;
        }

        if self.swaps_sides() {
            transpose(image);
        }

        let (pixels, _) = image.pixels.as_chunks_mut::<3>();
        // A half turn mirrors both axes, and mirroring the rows takes one of them back.
        if matches!(self.0, 3 | 4 | 7 | 8) {
            pixels.reverse();
        }
        if matches!(self.0, 2 | 4 | 6 | 8) {
            for row in pixels.chunks_exact_mut(image.width as usize) {
                row.reverse();
            }
        }
    }

    /// Whether the stored x and y run against the axes that they become.
    pub(crate) fn mirrored_axes(self) -> [bool; 2] {
        [matches!(self.0, 2 | 3 | 7 | 8), matches!(self.0, 3 | 4 | 6 | 7)]
    }

    pub(crate) fn swaps_sides(self) -> bool {
        self.0 >= 5
    }
}

fn transpose(image: &mut Image) {
    let width = image.width as usize;
    let height = image.height as usize;
    let (old, _) = image.pixels.as_chunks::<3>();
    let mut new = vec![[0; 3]; old.len()];

    for top in (0..height).step_by(BLOCK) {
        let bottom = height.min(top + BLOCK);
        for x in 0..width {
            let column = old[top * width + x..].iter().step_by(width);
            for (new, old) in new[x * height..][top..bottom].iter_mut().zip(column) {
                *new = *old;
            }
        }
    }

    image.pixels = new.into_flattened();
    std::mem::swap(&mut image.width, &mut image.height);
}
