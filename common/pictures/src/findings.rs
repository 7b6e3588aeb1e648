//! What decoding met in a data set, counted and put into sentences. A run and `m2t data check` say the same.

use std::path::{Path, PathBuf};

use m2t_common::recipe::ValueRanges;
use serde::Serialize;

use super::augment::is_strip;
use super::decode::{Image, Traits, ValueKind};

/// Levels by which the pixels of one colour may differ, after the rounding of a JPEG.
const ONE_COLOR: u8 = 2;
/// A scaled picture whose channels span fewer levels has lost most of its contrast.
const FAINT: u8 = 16;
/// How a run and the other commands select bands.
const SELECT_BANDS: &str =
    "m2t train --set 'images.bands=[1,2,3]' or, for example, m2t features --bands 1,2,3";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Findings {
    /// Number of images that decode.
    pub n_images: u64,
    /// Turned upright by their orientation tag.
    pub turned: Tally,
    /// Laid over the background.
    pub transparent: Tally,
    /// With integers that are signed or have more than 8 bits.
    pub integer: Tally,
    /// With floating-point values.
    pub float: Tally,
    /// With further pages or frames, which are left out.
    pub several_pages: Tally,
    /// With pages that are read as its channels.
    pub channels_as_pages: Tally,
    /// With a channel that is neither a colour nor alpha, and is left out.
    pub other_channel: Tally,
    pub one_color: Tally,
    /// Scaled to fewer than 16 levels.
    pub faint: Tally,
    /// With more than a tenth of their values outside the range.
    pub clipped: Tally,
    /// With an alpha channel that hides much of the picture, and may be a measurement.
    pub veiled: Tally,
    /// So long or high that a centre crop shows less than a third.
    pub elongated: Tally,
}

/// A number of images, and the first of them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Tally {
    pub n: u64,
    /// Relative to the data folder.
    pub first: Option<PathBuf>,
}

/// What [`Findings`] need to know of one picture.
#[derive(Clone, Copy, Debug)]
pub struct Appearance {
    traits: Traits,
    /// Largest difference between two levels of one channel, as far as it matters.
    span: u8,
    is_elongated: bool,
}

impl Appearance {
    pub fn of(image: &Image, traits: Traits) -> Self {
        let mut lowest = [u8::MAX; 3];
        let mut highest = [0; 3];
        let mut span = 0;
        for pixel in image.pixels.as_chunks::<3>().0 {
            for (channel, level) in pixel.iter().copied().enumerate() {
                lowest[channel] = level.min(lowest[channel]);
                highest[channel] = level.max(highest[channel]);
                span = span.max(highest[channel] - lowest[channel]);
            }
            if span >= FAINT {
                break;
            }
        }

        Self {
            traits,
            span,
            is_elongated: is_strip((image.width, image.height)),
        }
    }
}

impl Findings {
    pub fn add(&mut self, path: &Path, appearance: Appearance) {
        let Appearance {
            traits,
            span,
            is_elongated,
        } = appearance;
        self.n_images += 1;

        let tallies = [
            (&mut self.turned, traits.is_turned),
            (&mut self.transparent, traits.is_transparent),
            (&mut self.integer, traits.values == Some(ValueKind::Integer)),
            (&mut self.float, traits.values == Some(ValueKind::Float)),
            (&mut self.several_pages, traits.has_more_pages),
            (&mut self.channels_as_pages, traits.has_channels_as_pages),
            (&mut self.other_channel, traits.has_other_channel),
            (&mut self.one_color, span <= ONE_COLOR && !traits.is_veiled),
            (
                &mut self.faint,
                traits.values.is_some() && span < FAINT && !traits.is_clipped && !traits.is_veiled,
            ),
            (&mut self.clipped, traits.is_clipped),
            (&mut self.veiled, traits.is_veiled),
            (&mut self.elongated, is_elongated),
        ];

        for (tally, applies) in tallies {
            if applies {
                tally.n += 1;
                tally.first.get_or_insert_with(|| path.to_owned());
            }
        }
    }

    /// Says what was done to the images as it should be. `ranges` are those by which they were decoded.
    pub fn notes(&self, ranges: ValueRanges) -> Vec<String> {
        let scaled = [
            (
                &self.integer,
                "integers other than bytes",
                "images.integer_range",
                ranges.integer,
            ),
            (
                &self.float,
                "floating-point values",
                "images.float_range",
                ranges.float,
            ),
        ];

        let mut notes = Vec::new();
        for (tally, values, key, range) in scaled {
            match range {
                // An option sets one range for both kinds of values.
                Some(_) if tally.n == 0 && ranges.integer == ranges.float => {}
                Some(range) => notes.push(format!("{values} go from black to white over {key} = {range}")),
                None => notes.extend(self.sentence(
                    tally,
                    &format!("{values}, and no range was measured, so that of their type applies; {key} sets another"),
                )),
            }
        }

        notes.extend(self.sentence(&self.turned, "turned upright by their orientation tag"));
        notes.extend(self.sentence(&self.transparent, "transparent, and laid over images.background"));
        notes
    }

    /// Says what is left out of the images, and which of them teach little. `range_option` names the way to set a range.
    pub fn warnings(&self, range_option: &str) -> Vec<String> {
        let faint = format!("scaled to fewer than {FAINT} levels; narrow the range with {range_option}");
        let clipped =
            format!("more than a tenth of the values lie outside the range; widen it with {range_option}");
        let veiled = format!(
            "the last band is taken for alpha and hides much of the picture; if it is no transparency, select the \
             colours with {SELECT_BANDS} (of grey with alpha: band 1)"
        );
        let other_channel =
            format!("a band that is neither a colour nor alpha is left out; {SELECT_BANDS} select three");

        let warnings = [
            (&self.veiled, veiled.as_str()),
            (
                &self.one_color,
                "all of one colour, from which an encoder learns nothing; remove them, or look at one with `m2t data decode`",
            ),
            (&self.faint, faint.as_str()),
            (&self.clipped, clipped.as_str()),
            (
                &self.several_pages,
                "only the first of several pages or frames is used; split them into files to use all",
            ),
            (&self.other_channel, other_channel.as_str()),
        ];

        let each = warnings.into_iter();
        each.filter_map(|(tally, what)| self.sentence(tally, what))
            .collect()
    }

    fn sentence(&self, tally: &Tally, what: &str) -> Option<String> {
        let n = tally.n;
        let all = self.n_images;
        let first = tally.first.as_ref()?.display();
        Some(format!("{n} of {all} images, such as {first}: {what}"))
    }
}
