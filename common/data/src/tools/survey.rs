//! Measures the ranges that a data set uses, and looks at some of its pictures before they are used.
//!
//! The ranges depend on nothing but the order, names and bytes of the files. Every machine therefore finds the same.

use m2t_common::Recipe;
use m2t_common::recipe::sampler::Sample;
use m2t_common::recipe::{ImageRules, ValueRange, ValueRanges, Windows};
use m2t_pictures::augment::{CropBox, Tiles, is_strip};
use m2t_pictures::decode::{DecodeRules, Decoder, Extent, Image, ValueKind, extent};
use m2t_pictures::findings::{Appearance, Findings};
use m2t_pictures::formats::{PNG, PNM, TIFF, is_among};
use m2t_system::parallel;

use super::masks;
use crate::base::error::{IndexError, StoreFailure};
use crate::base::spread;
use crate::index::Index;
use crate::loader::LoadError;

/// How a run sets a range, for [`remarks`].
pub const RANGE_KEYS: &str = "images.integer_range or images.float_range";

/// Files from which ranges are measured.
const MEASURED: SampleSize = SampleSize {
    most_files: 256,
    most_bytes: 128 << 20,
};
/// Files that are looked at before they are used.
const LOOKED_AT: SampleSize = SampleSize {
    most_files: 64,
    most_bytes: 16 << 20,
};
/// Files of a sample, however large they are.
const FEWEST_FILES: u64 = 8;
/// One image in so many may reach beyond the range on each side, such as a mask or an overexposed one.
const OUTLIER: usize = 50;
/// A data set counts as elongated if more than one image in so many is a [strip](is_strip). Most collections of photographs have a few.
const RARE_STRIPS: usize = 20;
const THREADS: usize = 4;

struct SampleSize {
    most_files: u64,
    most_bytes: u64,
}

/// What people should know about a data set before it is used.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Remarks {
    pub notes: Vec<String>,
    pub warnings: Vec<String>,
    /// Width and height of the sampled images.
    sizes: Vec<(u32, u32)>,
    n_faint: u64,
    n_clipped: u64,
}

/// What a sample of the images says about the sizes of all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TypicalSizes {
    /// The median length of the shorter side.
    pub side: u32,
    /// The estimated number of [`Tiles`] of all images.
    pub n_tiles: u64,
    /// See [`Remarks::has_strips`].
    pub has_strips: bool,
}

/// Returns the ranges that `images` leaves to the data. Reads only files whose names allow more than 8 bits.
///
/// # Errors
/// A file that cannot be read: leaving it out would make the ranges depend on chance.
pub fn measure_ranges(index: &Index, images: &ImageRules) -> Result<ValueRanges, LoadError> {
    let fixed = images.fixed_ranges();
    if fixed.by_key().count() == 2 {
        return Ok(ValueRanges::default());
    }

    let candidates = with_formats(index, &[PNG, TIFF, PNM]);
    let sampled = MEASURED.pick(index, &candidates);

    let measure = |bytes: &mut Vec<u8>, sample| match index.read_file(sample, bytes) {
        Ok(()) => Ok(extent(bytes, images.bands)),
        Err(source) if StoreFailure::within(&source).is_some() => Err(LoadError::Store(source)),
        Err(source) => {
            let path = index.locate(sample);
            Err(LoadError::Read { path, source })
        }
    };
    let extents = parallel::try_map(THREADS, sampled.into_iter(), Vec::new, measure)?;
    let extents: Vec<Extent> = extents.into_iter().flatten().collect();
    Ok(open_ranges(&extents, fixed))
}

/// Returns the samples whose extension belongs to one of `formats`.
fn with_formats(index: &Index, formats: &[&[&str]]) -> Vec<Sample> {
    let has_format = |sample: &Sample| {
        let extension = index.entry(*sample).below.extension().unwrap_or_default();
        formats.iter().any(|format| is_among(extension, format))
    };
    (0..index.n_samples()).map(Sample).filter(has_format).collect()
}

/// Returns the ranges of pictures with these `extents`, for the kinds of values that have no `fixed` one.
pub fn open_ranges(extents: &[Extent], fixed: ValueRanges) -> ValueRanges {
    let range_of = |kind, fixed: Option<ValueRange>| range(extents, kind).filter(|_| fixed.is_none());
    ValueRanges {
        integer: range_of(ValueKind::Integer, fixed.integer),
        float: range_of(ValueKind::Float, fixed.float),
    }
}

/// Decodes a sample of the images. Damaged files are left to the loader, which reports them. `range_option` names the
/// way to set a range.
pub fn remarks(index: &Index, rules: DecodeRules, range_option: &str) -> Remarks {
    let all: Vec<Sample> = (0..index.n_samples()).map(Sample).collect();
    let mut bytes = Vec::new();
    let mut image = Image::default();
    let mut decoder = Decoder::new(rules);
    let mut findings = Findings::default();
    let mut sizes = Vec::new();
    for sample in LOOKED_AT.pick(index, &all) {
        // A store that is away would make each further sample wait, too.
        let Ok(read) = index.try_read_file(sample, &mut bytes) else {
            return Remarks::default();
        };
        if read.is_ok() && decoder.decode(&bytes, &mut image).is_ok() {
            sizes.push((image.width, image.height));
            findings.add(
                &index.entry(sample).path(),
                Appearance::of(&image, decoder.traits()),
            );
        }
    }

    let mut remarks = Remarks {
        notes: findings.notes(rules.ranges),
        warnings: findings.warnings(range_option),
        sizes,
        n_faint: findings.faint.n,
        n_clipped: findings.clipped.n,
    };
    if findings.n_images < index.n_samples() {
        for warning in &mut remarks.warnings {
            warning.insert_str(0, "in a sample, ");
        }
    }
    remarks.warnings.extend(masks::warning(index, rules));
    remarks
}

/// Returns why no new run may train on these images, whatever its views: some are masks, or most are stacks or would be nearly black.
pub fn refusal(index: &Index, recipe: &Recipe) -> Result<Option<String>, IndexError> {
    // Trainers measure the same, and report a file that cannot be read.
    let measured = measure_ranges(index, &recipe.images).unwrap_or_default();
    let rules = DecodeRules::new(&recipe.images, measured);

    // A linear evaluation keeps the range of its encoder.
    if !measured.is_empty() && recipe.training.linear.is_none() {
        let seen = remarks(index, rules, RANGE_KEYS);
        if seen.are_most(seen.n_faint) {
            return Ok(Some(format!(
                "most images would have fewer than 16 levels in the range that the brightest need; give the values of black \
                 and white in {RANGE_KEYS}, as in --set images.integer_range=[0,1000]"
            )));
        }
    }

    if let Some(stack) = common_stack(index, rules)? {
        return Ok(Some(format!(
            "most images are TIFF files with several pages, such as {}, of which training would see only the first; save each \
             page as a file, or save channels as those of one page",
            index.entry(stack).path().display()
        )));
    }

    let found = masks::find(index, rules)?;
    Ok(masks::refusal(index, &found, recipe.run.images_like_masks))
}

/// Returns a TIFF file with pages that would be left out, if a sample says that most images are such files.
fn common_stack(index: &Index, rules: DecodeRules) -> Result<Option<Sample>, IndexError> {
    let tiffs = with_formats(index, &[TIFF]);
    let sampled = LOOKED_AT.pick(index, &tiffs);

    let mut bytes = Vec::new();
    let mut decoder = Decoder::new(rules);
    let mut stacks = Vec::new();
    for &sample in &sampled {
        if index.try_read_file(sample, &mut bytes)?.is_ok()
            && decoder.picture(&bytes).is_ok()
            && decoder.traits().has_more_pages
        {
            stacks.push(sample);
        }
    }
    let are_most = 2 * stacks.len() * tiffs.len() > sampled.len() * index.n_samples() as usize;
    Ok(stacks.first().copied().filter(|_| are_most))
}

/// Returns `None` if none of a sample of the images can be decoded.
pub fn typical_sizes(index: &Index, rules: DecodeRules) -> Result<Option<TypicalSizes>, IndexError> {
    let all: Vec<Sample> = (0..index.n_samples()).map(Sample).collect();
    let mut bytes = Vec::new();
    let mut sizes = Vec::new();
    for sample in LOOKED_AT.pick(index, &all) {
        if index.try_read_file(sample, &mut bytes)?.is_ok()
            && let Ok(image) = Decoder::new(rules).picture(&bytes)
        {
            sizes.push((image.width, image.height));
        }
    }

    let n_tiles: u64 = sizes.iter().map(|size| u64::from(Tiles::of(*size).count())).sum();
    let mut sides = Vec::from_iter(sizes.iter().map(|(width, height)| *width.min(height)));
    sides.sort_unstable();
    Ok(sides.get(sides.len() / 2).map(|side| TypicalSizes {
        side: *side,
        n_tiles: n_tiles * index.n_samples() / sides.len() as u64,
        has_strips: has_strips(&sizes),
    }))
}

fn has_strips(sizes: &[(u32, u32)]) -> bool {
    RARE_STRIPS * sizes.iter().filter(|size| is_strip(**size)).count() > sizes.len()
}

impl Remarks {
    /// Whether the data set has so many elongated images that centre crops would miss much of it.
    pub fn has_strips(&self) -> bool {
        has_strips(&self.sizes)
    }

    /// Whether most images have many values outside the range, as those of another instrument do.
    pub fn are_clipped(&self) -> bool {
        self.are_most(self.n_clipped)
    }

    /// A few images may all be unusual.
    fn are_most(&self, n: u64) -> bool {
        n >= FEWEST_FILES && 2 * n > self.sizes.len() as u64
    }

    pub fn has_only_strips(&self) -> bool {
        self.sizes.iter().all(|size| is_strip(*size))
    }

    /// Returns why a new run must not begin with a recipe that was not fitted to these images, and would see only their centres.
    pub fn refusal(&self, recipe: &Recipe) -> Option<String> {
        let is_missed =
            |size: &&(u32, u32)| is_strip(**size) && CropBox::mostly_falls_back(&recipe.augment, **size);
        let n_missed = self.sizes.iter().filter(is_missed).count();
        let n_all = self.sizes.len();
        (10 * n_missed > n_all && !recipe.augment.evaluation_squeezed).then(|| format!(
            "{n_missed} of {n_all} sampled images are so elongated that the recipe would see only their centres; \
             add --set augment.windows=random --set augment.evaluation_squeezed=true"
        ))
    }

    /// Adds a warning if a run with this recipe misses much of many training images.
    pub fn for_training(mut self, recipe: &Recipe) -> Self {
        let teacher = recipe.training.distill.as_ref();
        let has_one_target = teacher.is_some() && recipe.augment.windows != Windows::Tiles;
        let of_one_target = if teacher.is_some_and(|teacher| teacher.framing().is_some()) {
            "one target of the frozen teacher cannot describe all their parts; start a run with --set augment.windows=tiles"
        } else {
            "one row of features cannot describe all their parts; cut them into tiles, or give --distill the model itself"
        };

        let n_centred = self
            .sizes
            .iter()
            .filter(|size| CropBox::mostly_falls_back(&recipe.augment, **size))
            .count();
        let n_undescribed = self
            .sizes
            .iter()
            .filter(|(width, height)| has_one_target && *width.max(height) > 2 * width.min(height))
            .count();

        let n_all = self.sizes.len();
        for (n, consequence) in [
            (
                n_centred,
                "most training crops fall back to their centre; start a run with --set augment.windows=random to cover them",
            ),
            (n_undescribed, of_one_target),
        ] {
            if 10 * n > n_all {
                self.warnings.push(format!(
                    "{n} of {n_all} sampled images are so elongated that {consequence}"
                ));
            }
        }
        self
    }
}

impl SampleSize {
    /// Returns some of `samples`, evenly spread.
    fn pick(&self, index: &Index, samples: &[Sample]) -> Vec<Sample> {
        let n_all = samples.len() as u64;
        let bytes: u64 = samples.iter().map(|sample| index.entry(*sample).size).sum();
        let affordable = self.most_bytes / (bytes / n_all.max(1)).max(1);
        let n = affordable.clamp(FEWEST_FILES, self.most_files).min(n_all);
        (0..n)
            .map(|number| samples[spread(number, n, n_all) as usize])
            .collect()
    }
}

/// Returns the range of the pictures of one kind. Values that begin near 0 get the range of their bits, so that a
/// sample's brightest value does not decide it: 0 to 4095, 0 to 65535, or 0 to 1.
fn range(extents: &[Extent], kind: ValueKind) -> Option<ValueRange> {
    let mut extents: Vec<&Extent> = extents.iter().filter(|extent| extent.kind == kind).collect();
    if extents.iter().any(|extent| extent.low < extent.high) {
        extents.retain(|extent| extent.low < extent.high);
    }

    let n_outliers = extents.len() / OUTLIER;
    extents.sort_by(|a, b| a.low.total_cmp(&b.low));
    let low = extents.get(n_outliers)?.low;
    extents.sort_by(|a, b| b.high.total_cmp(&a.high));
    let high = extents[n_outliers].high;
    if low < 0.0 || 2.0 * low >= high {
        return ValueRange::new(low, high);
    }

    let white = match kind {
        ValueKind::Integer => power_of_two(high + 1.0) - 1.0,
        // Resampling overshoots a little. Floats that large are copies of integers.
        ValueKind::Float => match power_of_two(high / 1.05) {
            power @ 256.0.. => power - 1.0,
            power => power,
        },
    };
    ValueRange::new(0.0, white)
}

/// Returns the smallest power of two that is at least `value`, without a logarithm, which machines round differently.
fn power_of_two(value: f64) -> f64 {
    let mut power = f64::MIN_POSITIVE;
    while power < value {
        power *= 2.0;
    }
    power
}

#[cfg(test)]
mod tests;
