//! Finds the masks and depth maps among the images of a data set.
//!
//! Names alone cannot tell: `mask/1.jpg` beside `no_mask/1.jpg` is a class of photographs. They only form the groups
//! that may be masks, and a few pictures of each group decide. Masks stay in the index, because stored runs rely on
//! what is listed; commands warn of them, and `m2t data pack` can leave them out.

mod groups;

use std::collections::HashSet;

use itertools::Itertools;
use m2t_common::recipe::sampler::Sample;

use crate::base::error::IndexError;
use crate::base::spread::spread;
use crate::index::{Index, IndexOrigin};
use crate::pictures::decode::{DecodeRules, Decoder, Image};
use groups::{Clue, Group, Groups};

/// Pictures of a group that are looked at. Most of them decide.
const LOOKED_AT: usize = 5;
/// Rows of a picture that are looked at, evenly spread.
const ROWS: usize = 128;
/// A grey picture or a palette has at most so many colours.
const FEW_COLORS: usize = 256;
/// A photograph has at least so many times the detail of its mask.
const CONTRAST: f64 = 3.0;

/// What tells a mask from a photograph.
#[derive(Clone, Copy)]
struct Look {
    size: (u32, u32),
    /// Share of the pixels that differ from their left neighbour.
    detail: f64,
    /// Share of the pixels that are nearly black or white. Unlike `detail`, it survives JPEG.
    extremes: f64,
    /// Counted up to one more than [`FEW_COLORS`].
    n_colors: usize,
}

struct Viewer<'a> {
    index: &'a Index,
    decoder: Decoder,
    bytes: Vec<u8>,
}

/// Names the masks and the way to leave them out, if there are any. A store that is away is left to other readers.
pub fn warning(index: &Index, rules: DecodeRules) -> Option<String> {
    let masks = find(index, rules).ok()?;
    let first = index.entry(*masks.first()?).path();
    let cure = match class_of_photographs(index, &masks) {
        Some(class) => format!(
            "name only the photographs: {}",
            index.root().join(class).display()
        ),
        None => format!(
            "use the pack that this makes: {} --without-masks",
            index.pack_command("photographs")
        ),
    };

    Some(format!(
        "{} of {} images, such as {}, look like masks or depth maps, but count as photographs in training and in every \
         accuracy; to leave them out, {cure}",
        masks.len(),
        index.n_samples(),
        first.display()
    ))
}

/// Returns the masks in the order of the index. They are never all of its images.
pub(crate) fn find(index: &Index, rules: DecodeRules) -> Result<Vec<Sample>, IndexError> {
    let mut viewer = Viewer {
        index,
        decoder: Decoder::new(rules),
        bytes: Vec::new(),
    };
    let groups = Groups::of(index);

    let mut masks = Vec::new();
    for group in &groups.candidates {
        if viewer.are_masks(group, &groups)? {
            masks.extend(&group.samples);
        }
    }

    if masks.len() as u64 == index.n_samples() {
        masks.clear();
    }
    masks.sort_unstable_by_key(|sample: &Sample| sample.0);
    Ok(masks)
}

/// Returns the images that are not among the sorted `masks`.
pub(crate) fn others<'a>(index: &Index, masks: &'a [Sample]) -> impl Iterator<Item = Sample> + use<'a> {
    let all = (0..index.n_samples()).map(Sample);
    all.filter(|sample| masks.binary_search_by_key(&sample.0, |mask| mask.0).is_err())
}

/// Returns the folder that holds all photographs and no mask.
fn class_of_photographs<'a>(index: &'a Index, masks: &[Sample]) -> Option<&'a str> {
    let class_of = |sample: Sample| index.entry(sample).class_name;
    let class = others(index, masks).map(class_of).all_equal_value().ok()?;
    let is_folder = *index.origin() != IndexOrigin::Packed
        && index.about.locations.len() == 1
        && index.labels_note().is_none();
    let is_pure = masks.iter().all(|mask| class_of(*mask) != class);
    (is_folder && is_pure && !class.is_empty()).then_some(class)
}

impl Viewer<'_> {
    fn are_masks(&mut self, group: &Group, groups: &Groups<'_>) -> Result<bool, IndexError> {
        let n = LOOKED_AT.min(group.samples.len());
        let mut n_unlike = 0;
        for number in 0..n as u64 {
            let sample = group.samples[spread(number, n as u64, group.samples.len() as u64) as usize];
            let other = groups.counterpart(group, sample, number, n as u64);
            n_unlike += usize::from(!self.is_mask(group.clue, sample, other)?);
            if 2 * n_unlike >= n {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Compares a picture with another of the data set, because drawings and digits are as plain as masks.
    fn is_mask(&mut self, clue: Clue, sample: Sample, other: Option<Sample>) -> Result<bool, IndexError> {
        let Some(other) = other else { return Ok(false) };
        let Some(own) = self.look(sample)?.filter(|own| own.n_colors <= FEW_COLORS) else {
            return Ok(false);
        };
        let Some(other) = self.look(other)? else {
            return Ok(false);
        };

        let is_plainer = other.detail >= (CONTRAST * own.detail).max(0.15);
        let is_two_toned = own.extremes >= 0.95 && other.extremes < 0.8;
        Ok(match clue {
            Clue::Word => is_plainer || is_two_toned,
            Clue::Depth => is_plainer || other.n_colors > FEW_COLORS,
            Clue::Partner => {
                is_plainer && own.size == other.size && own.detail <= 0.1 && (2..=64).contains(&own.n_colors)
            }
        })
    }

    /// Returns `None` for a damaged file.
    fn look(&mut self, sample: Sample) -> Result<Option<Look>, IndexError> {
        let read = self.index.try_read_file(sample, &mut self.bytes)?;
        let image = read.ok().and_then(|()| self.decoder.picture(&self.bytes).ok());
        Ok(image.as_ref().map(Look::of))
    }
}

impl Look {
    fn of(image: &Image) -> Self {
        let rows = image
            .pixels
            .as_chunks::<3>()
            .0
            .chunks(image.width.max(1) as usize);
        let mut colors = HashSet::new();
        let mut n_pixels = 0usize;
        let mut n_changes = 0usize;
        let mut n_extreme = 0usize;
        for row in rows.step_by((image.height as usize).div_ceil(ROWS).max(1)) {
            n_pixels += row.len();
            for run in row.chunk_by(|left, right| left == right) {
                n_changes += 1;
                if run[0].iter().all(|level| !(24..232).contains(level)) {
                    n_extreme += run.len();
                }
                if colors.len() <= FEW_COLORS {
                    colors.insert(run[0]);
                }
            }
            // The first run of a row has no left neighbour.
            n_changes -= 1;
        }

        let share = |n: usize| n as f64 / n_pixels.max(1) as f64;
        Self {
            size: (image.width, image.height),
            detail: share(n_changes),
            extremes: share(n_extreme),
            n_colors: colors.len(),
        }
    }
}
