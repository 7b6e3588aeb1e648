//! Decides which values of masks are classes.
//!
//! One mask cannot tell: 255 is the object beside 0, but void beside 0, 1 and 2, and the palettes of two files may give one
//! colour different indices. So the values of all masks are counted first.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;
use m2t_common::counted;
use m2t_common::note::Note;

use super::class_map::{IGNORE, MAX_CLASSES};
use super::decode::mask::Mask;
use super::decode::mask::MaskValue::{self, Blurred, Color, Indexed, Number, Transparent};

/// Different values that are counted. Masks with more are refused.
const MAX_VALUES: usize = 1 << 17;
/// Values that a warning lists.
const MAX_LISTED: usize = 5;
/// Numbers below this are class numbers even with gaps between them, and not grey levels.
const SMALL: i32 = 48;
/// A value with a smaller share of all pixels is stray.
const RARE: f64 = 1e-4;
/// A value with a larger share is a class even if it forms only thin lines.
const COMMON: f64 = 0.02;
/// Masks with a larger share of stray pixels are refused.
const MAX_STRAY: f64 = 0.2;
/// The colour of index 255 in the palette of Pascal VOC.
const VOC_VOID: MaskValue = Color([224, 224, 192]);
const ADVICE: &str =
    "save the masks as PNG with one value per class, and resize them only by nearest neighbour";

/// The values of some masks.
#[derive(Default)]
pub struct Histogram {
    counts: Counts,
    /// Whether a mask has both 1 and 255.
    has_1_beside_255: bool,
}

/// The class of each value.
#[derive(Default)]
pub struct Legend {
    classes: BTreeMap<MaskValue, u16>,
    pub names: Vec<String>,
    pub notes: Vec<Note>,
}

type Counts = BTreeMap<MaskValue, Count>;

#[derive(Clone, Copy)]
struct Count {
    n_pixels: u64,
    /// Pixels that equal their left and upper neighbours. Smoothed edges have few.
    n_solid: u64,
    /// The number of the first mask with the value.
    first: usize,
}

impl Histogram {
    /// Counts the mask with this `number`.
    pub fn of(mask: &Mask, number: usize) -> Result<Self, String> {
        let mut histogram = Self::default();
        let mut above = mask.row(0);
        for y in 0..mask.geometry.size[1] {
            let row = mask.row(y);
            let mut x = 0;
            for run in row.chunk_by(PartialEq::eq) {
                let solid = above[x + 1..x + run.len()]
                    .iter()
                    .filter(|value| **value == run[0]);
                let count = Count {
                    n_pixels: run.len() as u64,
                    n_solid: solid.count() as u64,
                    first: number,
                };
                add(&mut histogram.counts, run[0], count)?;
                x += run.len();
            }
            above = row;
        }

        let numbers = BTreeSet::from_iter(histogram.counts.keys().map(|value| by_color(by_index(*value))));
        histogram.has_1_beside_255 = numbers.contains(&Number(1)) && numbers.contains(&Number(255));
        Ok(histogram)
    }

    pub fn merge(&mut self, other: Self) -> Result<(), String> {
        self.has_1_beside_255 |= other.has_1_beside_255;
        other
            .counts
            .into_iter()
            .try_for_each(|(value, count)| add(&mut self.counts, value, count))
    }

    /// Whether the masks show no object.
    pub fn is_blank(&self) -> bool {
        self.counts.keys().all(|value| is_background(by_index(*value)))
    }

    /// Returns "class numbers" or "colours", unless the values fit both.
    pub fn form(&self) -> Option<&'static str> {
        self.counts.keys().find_map(|value| match value {
            Number(1..SMALL) => Some("class numbers"),
            Color(color) if !color.iter().all_equal() => Some("colours"),
            _ => None,
        })
    }

    /// Returns the form that fewer of these masks have, if they have both.
    pub fn rarer_form<'a>(masks: impl Iterator<Item = &'a Self>) -> Option<&'static str> {
        let counts = masks.filter_map(Self::form).counts();
        let rarer = counts.iter().min_by_key(|(form, n)| (**n, Reverse(**form)))?;
        (counts.len() > 1).then_some(*rarer.0)
    }

    /// Whether the indices of palettes are class numbers. Otherwise, their colours count.
    fn has_one_palette(&self) -> bool {
        let mut palette = BTreeMap::new();
        let mut has_numbers = false;
        for value in self.counts.keys() {
            match *value {
                Color(_) => return false,
                Indexed(index, _) if palette.contains_key(&index) => return false,
                Indexed(index, color) => palette.extend([(index, color)]),
                _ => has_numbers = true,
            }
        }

        // Optimisers of PNG files replace grey levels by a palette.
        let are_levels =
            palette.values().all(|color| color.iter().all_equal()) && palette.values().all_unique();
        let fits_numbers = !has_numbers || palette.get(&0).is_none_or(|color| *color == [0; 3]);
        !are_levels && fits_numbers
    }
}

impl Legend {
    /// `file` returns the path of a mask by its number. The error ends with the remedy.
    pub fn of(histogram: &Histogram, file: &dyn Fn(usize) -> String) -> Result<Self, String> {
        let meaning = if histogram.has_one_palette() {
            by_index
        } else {
            by_color
        };
        let mut counts = Counts::new();
        for (value, count) in &histogram.counts {
            add(&mut counts, meaning(*value), *count)?;
        }
        let cite = |value: &MaskValue| format!("{} in {}", name(*value), file(counts[value].first));

        let mut classes = evident_classes(&counts);
        let rare = rare_numbers(&classes, &counts);
        classes.extend(&rare);
        let stray = Vec::from_iter(
            counts
                .keys()
                .filter(|value| !classes.contains(value) && !is_void(**value, &classes)),
        );
        let stray_share =
            stray.iter().map(|value| counts[value].n_pixels).sum::<u64>() as f64 / total(&counts);
        let classes = Vec::from_iter(classes.iter().copied().filter(|value| !is_void(*value, &classes)));

        if stray_share > MAX_STRAY || classes.len() > MAX_CLASSES {
            return Err(format!(
                "the masks hold blurred values or noise instead of classes; {ADVICE}"
            ));
        }
        let number = classes
            .iter()
            .find(|value| matches!(value, Number(1..SMALL)) && histogram.counts.contains_key(value));
        if let Some((number, color)) = number.zip(classes.iter().find(|value| matches!(value, Color(_)))) {
            return Err(format!(
                "the masks mix class numbers ({}) with colours ({}); save them all in one form",
                cite(number),
                cite(color)
            ));
        }

        let mut legend = Self {
            names: names(&classes),
            ..Self::default()
        };
        for value in histogram.counts.keys() {
            if let Ok(class) = classes.binary_search(&meaning(*value)) {
                legend.classes.insert(*value, class as u16);
            }
        }

        if let Some(largest) = stray.iter().max_by_key(|value| counts[value].n_pixels) {
            legend.notes.push(Note::Warning(format!(
                "ignoring {} on {:.3} % of the masks' pixels, such as {}; a class needs more pixels, or wider areas",
                counted(stray.len() as u64, "stray value"), 100.0 * stray_share, cite(largest)
            )));
        }
        if !rare.is_empty() {
            let values = rare.iter().take(MAX_LISTED).map(cite).join(", ");
            legend.notes.push(Note::Warning(format!(
                "some numbers are very rare or thin in the masks, but count as classes, such as {values}; --ignore-class leaves one out"
            )));
        }
        if classes == [Number(0), Number(1)]
            && counts.contains_key(&Number(255))
            && !histogram.has_1_beside_255
        {
            legend.notes.push(Note::Warning(format!(
                "ignoring {}, because other masks have 0 and 1; if both mark the object, use one value in all masks",
                cite(&Number(255))
            )));
        }
        Ok(legend)
    }

    /// Returns the legend of masks whose values number objects. Void stays ignored, as in Pascal VOC's `SegmentationObject`.
    pub fn of_objects(histogram: &Histogram) -> Self {
        let meaning = if histogram.has_one_palette() {
            by_index
        } else {
            by_color
        };
        let values = BTreeSet::from_iter(histogram.counts.keys().map(|value| meaning(*value)));
        let is_counted_up_to = values.contains(&Number(254));

        let mut classes = BTreeMap::new();
        for value in histogram.counts.keys().filter(|value| **value != Blurred) {
            if is_counted_up_to || !is_void(meaning(*value), &values) {
                classes.insert(*value, u16::from(!is_background(meaning(*value))));
            }
        }
        Self {
            classes,
            names: vec!["background".to_owned(), "object".to_owned()],
            notes: Vec::new(),
        }
    }

    pub fn class_of(&self, value: MaskValue) -> u16 {
        self.classes.get(&value).copied().unwrap_or(IGNORE)
    }
}

fn add(counts: &mut Counts, value: MaskValue, more: Count) -> Result<(), String> {
    let add_to = |count: &mut Count| {
        count.n_pixels += more.n_pixels;
        count.n_solid += more.n_solid;
        count.first = count.first.min(more.first);
    };
    counts.entry(value).and_modify(add_to).or_insert(more);

    if counts.len() > MAX_VALUES {
        return Err(format!(
            "there are more than {MAX_VALUES} different values; {ADVICE}"
        ));
    }
    Ok(())
}

fn total(counts: &Counts) -> f64 {
    counts.values().map(|count| count.n_pixels).sum::<u64>() as f64
}

fn by_index(value: MaskValue) -> MaskValue {
    match value {
        Indexed(index, _) => Number(index.into()),
        other => other,
    }
}

fn by_color(value: MaskValue) -> MaskValue {
    match value {
        Indexed(_, color) | Color(color) if color.iter().all_equal() => Number(color[0].into()),
        Indexed(_, color) => Color(color),
        other => other,
    }
}

fn is_background(value: MaskValue) -> bool {
    matches!(by_color(value), Number(0) | Transparent)
}

/// Returns the values that cover areas. The two with the most solid pixels always count, because cracks and vessels are thin.
fn evident_classes(counts: &Counts) -> BTreeSet<MaskValue> {
    let total = total(counts);
    let sharp = counts.iter().filter(|(value, _)| **value != Blurred);

    let mut classes = BTreeSet::new();
    for (value, count) in sharp.sorted_by_key(|(_, count)| Reverse((count.n_solid, count.n_pixels))) {
        let share = count.n_pixels as f64 / total;
        // Among many values, a frequent one may still be noise around a class.
        let is_common = share >= COMMON && counts.len() < SMALL as usize / 4;
        let is_solid = share >= RARE && 3 * count.n_solid >= count.n_pixels;
        if classes.len() < 2 || is_common || is_solid {
            classes.insert(*value);
        }
    }
    classes
}

/// Returns the other values that lie within the numbering of the classes, or continue it.
fn rare_numbers(classes: &BTreeSet<MaskValue>, counts: &Counts) -> Vec<MaskValue> {
    let Some(last) = last_class_number(classes) else {
        return Vec::new();
    };

    let numbers = (0..255).take_while(|number| *number <= last || counts.contains_key(&Number(*number)));
    numbers
        .map(Number)
        .filter(|value| counts.contains_key(value) && !classes.contains(value))
        .collect()
}

/// Returns `None` if the classes are colours or grey levels, such as 0, 128 and 255.
fn last_class_number(classes: &BTreeSet<MaskValue>) -> Option<i32> {
    let mut last = 0;
    for value in classes {
        match value {
            Number(255 | 65_535) | Transparent => {}
            Number(number) => last = last.max(*number),
            _ => return None,
        }
    }
    (1..SMALL.max(4 * classes.len() as i32))
        .contains(&last)
        .then_some(last)
}

/// Whether a value is the usual mark of pixels without a label.
fn is_void(value: MaskValue, classes: &BTreeSet<MaskValue>) -> bool {
    let is_of_voc = |value: &MaskValue| match value {
        Color(color) => color.iter().all(|level| level % 32 == 0),
        Number(level) => level % 32 == 0,
        _ => false,
    };

    match value {
        Number(void @ (255 | 65_535)) => last_class_number(classes).is_some_and(|last| last < void),
        Number(..0) => classes.range(Number(0)..).nth(1).is_some(),
        VOC_VOID => classes.iter().all(is_of_voc),
        _ => false,
    }
}

/// Among colours, a grey level is written as a colour too.
fn names(classes: &[MaskValue]) -> Vec<String> {
    let has_colors = classes.iter().any(|value| matches!(value, Color(_)));
    let shown = classes.iter().map(|value| match *value {
        Number(level @ 0..=255) if has_colors => Color([level as u8; 3]),
        other => other,
    });
    shown.map(name).collect()
}

fn name(value: MaskValue) -> String {
    match value {
        Transparent => "transparent".to_owned(),
        Number(number) => number.to_string(),
        Indexed(_, color) | Color(color) => format!("#{:02X}", color.iter().format("")),
        Blurred => "blurred pixels".to_owned(),
    }
}
