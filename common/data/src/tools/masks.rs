//! Finds the depth maps and masks that are still among the images of an index.
//!
//! A scan leaves out the masks whose names tie them to an image. That misses depth maps, masks with other names, and those
//! in a pack or in a run's listing. The evidence for these is weaker, so they stay in the index. A new run refuses
//! them, and `m2t data pack` can leave them out. Names form the groups that may be masks, and a few pictures of each group decide.

mod groups;

use itertools::Itertools;
use m2t_common::recipe::sampler::Sample;
use m2t_pictures::decode::{DecodeRules, Decoder, Image};
use m2t_pictures::look::{FEW_COLORS, LOOKED_AT, Look};

use crate::base::error::IndexError;
use crate::base::spread;
use crate::index::{Index, IndexOrigin};
use groups::{Clue, Group, Groups};

/// The darkest level of white paper.
const PAPER: u8 = 224;

struct Viewer<'a> {
    index: &'a Index,
    decoder: Decoder,
    bytes: Vec<u8>,
}

/// Names the masks and the way to leave them out, if there are any. A store that is away is left to other readers.
pub fn warning(index: &Index, rules: DecodeRules) -> Option<String> {
    describe(index, &find(index, rules).ok()?)
}

fn describe(index: &Index, masks: &[Sample]) -> Option<String> {
    let first = index.entry(*masks.first()?).path();
    let cure = match class_of_photographs(index, masks) {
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
         accuracy; name the masks with --annotations, or to leave them out, {cure}",
        masks.len(),
        index.n_samples(),
        first.display()
    ))
}

/// Returns why no new run may train on `index` with these `masks`, of which its user has accepted `n_accepted`.
pub(super) fn refusal(index: &Index, masks: &[Sample], n_accepted: u64) -> Option<String> {
    let sizes = masks
        .iter()
        .filter_map(|mask| groups::part_of(index, *mask))
        .counts();
    let mut parts = index.parts().iter().enumerate();
    let is_of_masks = |(number, part): &(usize, &Index)| {
        sizes
            .get(number)
            .is_some_and(|n| 2 * *n as u64 > part.n_samples())
    };
    if let Some((_, part)) = parts.find(is_of_masks) {
        let path = part.root().display();
        return Some(format!(
            "{path} holds masks, not images; name it with --annotations instead"
        ));
    }

    let n = masks.len() as u64;
    let problem = describe(index, masks).filter(|_| n > n_accepted)?;
    Some(format!(
        "{problem}; hint: m2t train --set run.images_like_masks={n} uses them all the same"
    ))
}

/// Returns the masks in the order of the index. They are never all of its images.
pub fn find(index: &Index, rules: DecodeRules) -> Result<Vec<Sample>, IndexError> {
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
        let Some(picture) = self.picture(sample)? else {
            return Ok(false);
        };
        let own = Look::of(&picture);
        if own.n_colors > FEW_COLORS || (clue == Clue::Partner && is_sketch(&picture)) {
            return Ok(false);
        }
        let Some(other) = self.picture(other)?.as_ref().map(Look::of) else {
            return Ok(false);
        };

        let is_plainer = own.is_plainer_than(other);
        Ok(match clue {
            Clue::Word => own.is_mask_beside(other),
            Clue::Depth => is_plainer || other.n_colors > FEW_COLORS,
            Clue::Partner => is_plainer && own.size == other.size && own.detail <= 0.1 && own.n_colors <= 64,
        })
    }

    /// Returns `None` for a damaged file.
    fn picture(&mut self, sample: Sample) -> Result<Option<Image>, IndexError> {
        let read = self.index.try_read_file(sample, &mut self.bytes)?;
        Ok(read.ok().and_then(|()| self.decoder.picture(&self.bytes).ok()))
    }
}

/// Whether a picture has thin strokes on white paper. A mask has areas, or a dark background.
fn is_sketch(picture: &Image) -> bool {
    let is_ink = |pixel: &[u8; 3]| pixel.iter().any(|level| *level < PAPER);
    let pixels = picture.pixels.as_chunks::<3>().0;
    let width = picture.width.max(1) as usize;

    let runs = pixels
        .chunks(width)
        .flat_map(|row| row.split(|pixel| !is_ink(pixel)));
    let strokes = runs
        .map(<[_]>::len)
        .filter(|n| *n > 0)
        .sorted_unstable()
        .collect_vec();
    let is_thin = |usual: &usize| *usual <= (width / 32).max(4);
    2 * strokes.iter().sum::<usize>() < pixels.len() && strokes.get(strokes.len() / 2).is_some_and(is_thin)
}
