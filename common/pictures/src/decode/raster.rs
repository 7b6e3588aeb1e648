//! A picture as its file stores it, and the one way from there to 8-bit RGB: scale, convert, blend.

use m2t_common::recipe::{Bands, ValueRange};

use super::values::{Scale, ValueKind, ValueType};
use super::{DecodeError, DecodeRules, Traits};
use crate::simd::{SimdLevel, kernel};

/// Number of pixels that are converted at a time.
const RUN: usize = 1024;
/// Most pixels of a picture that [`Raster::extent`] looks at.
const MAX_MEASURED: usize = 1 << 16;
/// Programs mark missing data with the largest floats, such as −3.4e38. No measurement is this large.
const LARGEST: f64 = 1e30;

pub(super) struct Raster {
    /// Pixel by pixel from the top left: the colours, alpha if there is one, and other channels.
    pub(super) bytes: Vec<u8>,
    pub(super) format: PixelFormat,
}

#[derive(Clone)]
pub(super) struct PixelFormat {
    pub(super) value_type: ValueType,
    /// All that a value can be. It applies to alpha and inks, and to colours whose range is not known.
    pub(super) nominal: ValueRange,
    pub(super) n_channels: usize,
    pub(super) colors: Colors,
    pub(super) alpha: Alpha,
    /// A value that marks missing data, which become black.
    pub(super) no_data: Option<f64>,
}

#[derive(Clone, PartialEq, Eq)]
pub(super) enum Colors {
    Grey,
    /// The smallest value is white.
    InvertedGrey,
    Rgb,
    Cmyk,
    /// Has a colour for each value that can occur.
    Palette(Vec<[u8; 3]>),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Alpha {
    Opaque,
    Straight,
    /// Straight, but marked by programs that call any fourth band alpha, as GDAL and tifffile do.
    Assumed,
    /// The colours are multiplied by it already.
    Premultiplied,
}

/// What alpha does to a picture.
#[derive(Default)]
struct Veil {
    /// Pixels through which the background shows.
    n_transparent: usize,
    /// Those of them whose colour differs from the previous one's. Behind true transparency, few do.
    n_varying: usize,
    /// Those of them that are not wholly transparent.
    n_translucent: usize,
    previous: Option<[u8; 3]>,
    previous_alpha: Option<u32>,
    is_rising: Option<bool>,
    /// How often their alpha changes between rising and falling.
    n_turns: usize,
}

/// The values that a picture uses, without the lowest and the highest thousandth, such as hot pixels.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Extent {
    pub kind: ValueKind,
    pub low: f64,
    pub high: f64,
}

impl PixelFormat {
    /// Grey, grey with alpha, RGB or RGB with alpha, by the number of channels.
    pub(super) fn plain(value_type: ValueType, n_channels: usize) -> Self {
        let has_alpha = n_channels.is_multiple_of(2);
        Self {
            value_type,
            nominal: value_type.nominal_range(8 * value_type.size() as u32),
            n_channels,
            colors: if n_channels < 3 { Colors::Grey } else { Colors::Rgb },
            alpha: if has_alpha { Alpha::Straight } else { Alpha::Opaque },
            no_data: None,
        }
    }

    /// Returns `None` unless the range of the data set applies to the colours.
    pub(super) fn kind(&self) -> Option<ValueKind> {
        self.value_type.kind().filter(|_| self.colors != Colors::Cmyk)
    }

    /// Bytes per pixel.
    pub(super) fn size(&self) -> usize {
        self.n_channels * self.value_type.size()
    }

    pub(super) fn n_colors(&self) -> usize {
        match self.colors {
            Colors::Grey | Colors::InvertedGrey | Colors::Palette(_) => 1,
            Colors::Rgb => 3,
            Colors::Cmyk => 4,
        }
    }

    #[inline(always)]
    fn is_data(&self, value: f64) -> bool {
        (value.abs() < LARGEST) & (value != self.no_data.unwrap_or(f64::NAN))
    }

    #[inline(always)]
    fn is_clipped(&self, value: f64, [black, white]: [f64; 2]) -> bool {
        self.is_data(value) & ((value < black) | (value > white))
    }

    /// Replaces `levels` with those of the pixels `values`. Returns the number of colour values outside `range`.
    fn scale(&self, values: &[f64], range: ValueRange, levels: &mut Vec<u8>) -> usize {
        levels.resize(values.len(), 0);
        let mut n_clipped = to_levels(SimdLevel::best(), self, values, range, levels);

        let of_alpha = Scale::of(self.nominal);
        for channel in self.n_colors()..self.n_channels {
            let others = levels
                .iter_mut()
                .zip(values)
                .skip(channel)
                .step_by(self.n_channels);
            for (level, &value) in others {
                *level = of_alpha.level(value);
                n_clipped -= usize::from(self.is_clipped(value, [range.black(), range.white()]));
            }
        }
        n_clipped
    }

    /// Converts pixels of levels, and lays them over `background`.
    fn blend(&self, levels: &[u8], background: [u8; 3], rgb: &mut Vec<[u8; 3]>, veil: &mut Veil) {
        let pixels = levels.chunks_exact(self.n_channels);
        let first = rgb.len();
        match &self.colors {
            Colors::Grey if self.n_channels == 1 => rgb.extend(levels.iter().map(|level| [*level; 3])),
            Colors::Grey => rgb.extend(pixels.clone().map(|p| [p[0]; 3])),
            Colors::InvertedGrey => rgb.extend(pixels.clone().map(|p| [255 - p[0]; 3])),
            Colors::Rgb => rgb.extend(pixels.clone().map(|p| [p[0], p[1], p[2]])),
            Colors::Cmyk => rgb.extend(pixels.clone().map(|p| rgb_of_inks([p[0], p[1], p[2], p[3]]))),
            Colors::Palette(colors) => rgb.extend(pixels.clone().map(|p| colors[usize::from(p[0])])),
        }
        if self.alpha == Alpha::Opaque {
            return;
        }

        let n_colors = self.n_colors();
        for (color, pixel) in rgb[first..].iter_mut().zip(pixels) {
            let alpha = u32::from(pixel[n_colors]);
            if alpha == 255 {
                continue;
            }

            veil.n_transparent += 1;
            veil.n_translucent += usize::from(alpha > 0);
            if let Some(before) = veil
                .previous_alpha
                .replace(alpha)
                .filter(|before| *before != alpha)
            {
                let is_rising = alpha > before;
                veil.n_turns += usize::from(veil.is_rising.replace(is_rising) == Some(!is_rising));
            }
            let previous = veil.previous.replace(*color);
            veil.n_varying += usize::from(previous.is_some_and(|previous| previous != *color));
            let weight = if self.alpha == Alpha::Premultiplied {
                255
            } else {
                alpha
            };
            for (level, behind) in color.iter_mut().zip(background) {
                let sum = u32::from(*level) * weight + u32::from(behind) * (255 - alpha);
                *level = ((sum + 127) / 255).min(255) as u8;
            }
        }
    }
}

kernel! {
    /// Scales all values as colours, and counts those outside `range`.
    fn to_levels(format: &PixelFormat, values: &[f64], range: ValueRange, levels: &mut [u8]) -> usize {
        let scale = Scale::of(range);
        let bounds = [range.black(), range.white()];
        let mut n_clipped = 0usize;
        for (level, &value) in levels.iter_mut().zip(values) {
            *level = scale.level(if format.is_data(value) { value } else { f64::NAN });
            n_clipped = n_clipped.wrapping_add(format.is_clipped(value, bounds).into());
        }
        n_clipped
    }
}

impl Veil {
    fn hides_much(&self, n_pixels: usize) -> bool {
        4 * self.n_varying > n_pixels || (self.n_transparent == n_pixels && self.n_varying > 0)
    }

    /// Whether the channel holds something like near infrared. True transparency is nearly all or nothing, or a smooth
    /// fade, which turns only a few times in a row.
    fn is_measurement(&self, alpha: Alpha, n_pixels: usize) -> bool {
        let is_like_band = match alpha {
            Alpha::Assumed => self.n_translucent >= 4 * (n_pixels - self.n_transparent),
            Alpha::Straight => 10 * self.n_translucent > 9 * n_pixels && self.n_turns > 10 * n_pixels.isqrt(),
            Alpha::Opaque | Alpha::Premultiplied => false,
        };
        is_like_band && self.hides_much(n_pixels)
    }
}

impl Raster {
    /// Makes red, green and blue of these bands, if there are any. A palette stands for its colours, and a single
    /// channel for three equal ones.
    pub(super) fn select(mut self, bands: Bands) -> Result<Self, DecodeError> {
        let Some(positions) = bands.positions() else {
            return Ok(self);
        };

        let format = &mut self.format;
        let is_single = format.n_channels == 1 || matches!(format.colors, Colors::Palette(_));
        let n_channels = if is_single { 3 } else { format.n_channels };
        if let Some(missing) = positions.into_iter().find(|position| *position >= n_channels) {
            let band = missing + 1;
            return Err(DecodeError::MissingBand { band, n_channels });
        }

        format.alpha = Alpha::Opaque;
        if let Colors::Palette(colors) = &mut format.colors {
            for color in colors {
                *color = positions.map(|position| color[position]);
            }
        }
        if is_single {
            return Ok(self);
        }

        let size = format.value_type.size();
        let pixels = self.bytes.chunks_exact(format.size());
        let mut selected = Vec::with_capacity(3 * size * pixels.len());
        for pixel in pixels {
            for position in positions {
                selected.extend_from_slice(&pixel[position * size..][..size]);
            }
        }

        format.n_channels = 3;
        format.colors = Colors::Rgb;
        self.bytes = selected;
        Ok(self)
    }

    /// Returns the picture in RGB, and notes in `traits` what the conversion met.
    pub(super) fn into_rgb(self, rules: &DecodeRules, traits: &mut Traits) -> Vec<u8> {
        let Self { bytes, mut format } = self;
        if format.colors == Colors::Rgb && format.value_type == ValueType::U8 && format.n_channels == 3 {
            return bytes;
        }

        let n_pixels = bytes.len() / format.size();
        let known = format.kind().and_then(|kind| kind.range(rules.ranges));
        let range = known.unwrap_or(format.nominal);

        let mut rgb = Vec::with_capacity(n_pixels);
        let mut values = Vec::new();
        let mut scaled = Vec::new();
        let mut n_clipped = 0;
        let mut veil = Veil::default();
        for run in bytes.chunks(RUN * format.size()) {
            let levels = if format.value_type == ValueType::U8 {
                run
            } else {
                format.value_type.read(run, &mut values);
                n_clipped += format.scale(&values, range, &mut scaled);
                &scaled
            };
            format.blend(levels, rules.background, &mut rgb, &mut veil);
        }

        if veil.is_measurement(format.alpha, n_pixels) {
            drop(rgb);
            format.alpha = Alpha::Opaque;
            return Self { bytes, format }.into_rgb(rules, traits);
        }

        traits.is_transparent = veil.n_transparent > 0;
        traits.is_veiled = veil.hides_much(n_pixels);
        traits.values = format.kind();
        traits.is_clipped = 10 * n_clipped > n_pixels * format.n_colors();
        traits.has_other_channel = format.alpha == Alpha::Opaque && format.n_channels > format.n_colors();
        rgb.into_flattened()
    }

    /// Returns `None` if no range applies to the picture, or if all of it is missing or transparent.
    pub(super) fn extent(&self) -> Option<Extent> {
        let format = &self.format;
        let kind = format.kind()?;
        let pixels = self.bytes.chunks_exact(format.size());

        // An odd step does not stay in a few columns of the usual widths.
        let step = pixels.len().div_ceil(MAX_MEASURED) | 1;
        let mut sampled = Vec::with_capacity(format.size() * pixels.len().div_ceil(step));
        pixels
            .step_by(step)
            .for_each(|pixel| sampled.extend(pixel.iter().copied()));
        let mut used = Vec::new();
        format.value_type.read(&sampled, &mut used);

        if format.n_channels > format.n_colors() {
            let pixels = used
                .chunks_exact(format.n_channels)
                .map(|pixel| pixel.split_at(format.n_colors()));
            let visible = pixels
                .filter(|(_, others)| format.alpha == Alpha::Opaque || others[0] > format.nominal.black());
            used = visible.flat_map(|(colors, _)| colors).copied().collect();
        }
        used.retain(|value| format.is_data(*value));

        let last = used.len().checked_sub(1)?;
        let outliers = used.len().div_ceil(1000).min(last / 2);
        let mut without =
            |n: usize| [n, last - n].map(|place| *used.select_nth_unstable_by(place, f64::total_cmp).1);
        // On an even ground, the few other values are the picture.
        let [low, high] = match without(outliers) {
            [low, high] if low == high => without(0),
            bounds => bounds,
        };
        Some(Extent { kind, low, high })
    }
}

/// Converts cyan, magenta, yellow and black by Pillow's formula, including its rounding.
pub(super) fn rgb_of_inks([c, m, y, k]: [u8; 4]) -> [u8; 3] {
    let paper = 255 - k;
    [c, m, y].map(|ink| {
        let product = u32::from(ink) * u32::from(paper) + 128;
        // A 255th of a product of two bytes is a byte.
        paper - (((product >> 8) + product) >> 8) as u8
    })
}
