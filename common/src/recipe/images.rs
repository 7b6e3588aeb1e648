//! The table `[images]`: how a run turns its files into pictures.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::keys::keys;
use super::{Framing, Recipe};

keys! {
    #[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    pub struct ImageRules = "images." in images {
        /// Black and white of integers with more than 8 bits, such as [0, 4095]; "auto": as the training images use them.
        integer_range: RangeSetting = RangeSetting::AUTO => OF_METHOD, changer: NewRun, in_head: Given;
        /// Black and white of floating-point values, such as [0.0, 1.0]; "auto": as the training images use them.
        float_range: RangeSetting = RangeSetting::AUTO => OF_METHOD, changer: NewRun, in_head: Given;
        /// Red, green and blue behind transparent pixels.
        background: [f64; 3] = [1.0; 3] => OF_METHOD, bounds: SHARE, changer: NewRun, in_head: Inherited;
        /// The channels of a file that become red, green and blue, from 1, such as [1, 2, 3], or one for grey; then none is alpha;
        /// []: as the file says.
        bands: Bands = Bands::default() => OF_METHOD, changer: NewRun, in_head: Inherited;
        /// Before any crop, images are reduced by a whole factor to a shorter side of at least so many pixels, and cached; 0: never.
        reduce_to: u32 = 0 => OF_STATE, bounds: 0.0..=8192.0, in_head: Given;
    }
}

/// The channels of a file that become red, green and blue, counted from 1. If it is empty, the file says what its
/// channels mean.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Vec<u16>", into = "Vec<u16>")]
pub struct Bands(Option<[u16; 3]>);

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(
    untagged,
    expecting = "write \"auto\", or the values of black and white, the smaller first, as in [0, 4095]"
)]
pub enum RangeSetting {
    /// The range that the training images use.
    Auto(Auto),
    Fixed(ValueRange),
}

/// The word "auto".
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Auto {
    Auto,
}

/// The values that become black and white. Both are finite, and black is the smaller.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "[f64; 2]", into = "[f64; 2]")]
pub struct ValueRange {
    black: f64,
    white: f64,
}

/// A range for each kind of value; `None` where none is known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ValueRanges {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub integer: Option<ValueRange>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub float: Option<ValueRange>,
}

impl ImageRules {
    /// Returns these rules with one setting for integers and floats.
    pub fn with_range(self, range: RangeSetting) -> Self {
        Self {
            integer_range: range,
            float_range: range,
            ..self
        }
    }

    /// Returns these rules with other bands, if there are any.
    pub fn with_bands(self, bands: Option<Bands>) -> Self {
        Self {
            bands: bands.unwrap_or(self.bands),
            ..self
        }
    }

    /// Returns the factor by which `reduce_to` reduces an image with this shorter side.
    pub fn reduction_factor(reduce_to: u32, side: u32) -> u32 {
        side.checked_div(reduce_to).unwrap_or(1).clamp(1, 256)
    }

    /// Returns the ranges that are not left to the data.
    pub fn fixed_ranges(&self) -> ValueRanges {
        ValueRanges {
            integer: self.integer_range.fixed(),
            float: self.float_range.fixed(),
        }
    }
}

impl Bands {
    const ADVICE: &str =
        "write the numbers of three bands, or of one for grey, counted from 1, as in [1, 2, 3]";

    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Returns the positions of red, green and blue in a pixel, counted from 0.
    pub fn positions(self) -> Option<[usize; 3]> {
        Some(self.0?.map(|band| usize::from(band) - 1))
    }
}

impl From<Bands> for Vec<u16> {
    fn from(bands: Bands) -> Self {
        bands.0.map(Vec::from).unwrap_or_default()
    }
}

impl TryFrom<Vec<u16>> for Bands {
    type Error = &'static str;

    fn try_from(numbers: Vec<u16>) -> Result<Self, Self::Error> {
        match numbers[..] {
            [] => Ok(Self(None)),
            [grey @ (1..)] => Ok(Self(Some([grey; 3]))),
            [red @ (1..), green @ (1..), blue @ (1..)] => Ok(Self(Some([red, green, blue]))),
            _ => Err(Self::ADVICE),
        }
    }
}

/// Reads an option of the command line: "1,2,3".
impl std::str::FromStr for Bands {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let numbers = text.trim_matches(['[', ']']).split_terminator(',');
        let numbers: Result<Vec<u16>, _> = numbers.map(|number| number.trim().parse()).collect();
        numbers.map_err(|_| Self::ADVICE)?.try_into()
    }
}

/// Writes the bands as TOML, JSON and Python read them: `[1, 2, 3]`.
impl fmt::Display for Bands {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", Vec::from(*self))
    }
}

impl RangeSetting {
    pub const AUTO: Self = Self::Auto(Auto::Auto);

    pub fn fixed(self) -> Option<ValueRange> {
        match self {
            Self::Auto(_) => None,
            Self::Fixed(range) => Some(range),
        }
    }
}

/// Reads an option of the command line: "auto" or "0,4095".
impl std::str::FromStr for RangeSetting {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let range = || {
            let (black, white) = text.trim_matches(['[', ']']).split_once(',')?;
            ValueRange::new(black.trim().parse().ok()?, white.trim().parse().ok()?)
        };

        match text {
            "auto" => Ok(Self::AUTO),
            _ => range()
                .map(Self::Fixed)
                .ok_or("write the values of black and white, the smaller first, as in 0,4095"),
        }
    }
}

impl ValueRange {
    /// Returns `None` unless `black` is smaller than `white` by a finite amount.
    pub fn new(black: f64, white: f64) -> Option<Self> {
        (black < white && (white - black).is_finite()).then_some(Self { black, white })
    }

    pub fn black(self) -> f64 {
        self.black
    }

    pub fn white(self) -> f64 {
        self.white
    }
}

/// Writes the range as TOML, JSON and Python read it: `[0, 4095]`.
impl fmt::Display for ValueRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [black, white] = [self.black, self.white].map(|value| format!("{value:?}"));
        let [black, white] = [&black, &white].map(|text| text.trim_end_matches(".0"));
        write!(f, "[{black}, {white}]")
    }
}

impl From<ValueRange> for [f64; 2] {
    fn from(range: ValueRange) -> Self {
        [range.black, range.white]
    }
}

impl TryFrom<[f64; 2]> for ValueRange {
    type Error = String;

    fn try_from([black, white]: [f64; 2]) -> Result<Self, String> {
        Self::new(black, white).ok_or_else(|| format!("[{black}, {white}] is not a range of values"))
    }
}

impl ValueRanges {
    /// Takes from `other` the ranges that these lack.
    pub fn or(self, other: Self) -> Self {
        Self {
            integer: self.integer.or(other.integer),
            float: self.float.or(other.float),
        }
    }

    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the known ranges, each with its key in `[images]`.
    pub fn by_key(self) -> impl Iterator<Item = (&'static str, ValueRange)> {
        let both = [("integer_range", self.integer), ("float_range", self.float)];
        both.into_iter().filter_map(|(key, range)| Some((key, range?)))
    }
}

// The value of `images.reduce_to` at which no view of a run loses detail.

/// Images of less than twice this size are not worth a cached copy.
const LEAST_REDUCED: u32 = 256;
/// Reduced sizes are multiples of this, so that similar runs share their caches.
const REDUCED_STEP: u32 = 128;

impl Recipe {
    /// Returns the `images.reduce_to` that an automatic recipe with these views has.
    pub fn suited_reduction(&self) -> u32 {
        let of_crop = |view: &super::View| {
            let [least_area, _] = view.augment.crop_area;
            let [narrow, wide] = view.augment.crop_ratio;
            f64::from(view.pixels) / (least_area * narrow.min(wide.recip())).sqrt()
        };
        let of_crops = self.views().iter().map(of_crop).fold(0.0, f64::max);
        let of_evaluations =
            f64::from(self.training.pixels.max(self.run.weights_pixels)) / Framing::USUAL.crop;
        let teacher = self.training.distill.as_ref();
        let of_teacher = teacher.map_or(0.0, |teacher| f64::from(teacher.pixels) / teacher.crop);

        let needed = of_crops.max(of_evaluations).max(of_teacher).round() as u32;
        needed.clamp(LEAST_REDUCED, 8192).next_multiple_of(REDUCED_STEP)
    }
}
