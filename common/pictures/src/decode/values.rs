//! The numbers in which files store their channels, and how those of more than 8 bits become levels.

use half::f16;
use m2t_common::recipe::{ValueRange, ValueRanges};

/// The type of a stored value. Values of several bytes are little-endian.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
pub(super) enum ValueType {
    U8,
    U16,
    U32,
    U64,
    I8,
    I16,
    I32,
    I64,
    F16,
    F32,
    F64,
}

/// The values that a range applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueKind {
    /// Integers that are signed, or have more than 8 bits.
    Integer,
    Float,
}

impl ValueKind {
    pub fn range(self, ranges: ValueRanges) -> Option<ValueRange> {
        match self {
            Self::Integer => ranges.integer,
            Self::Float => ranges.float,
        }
    }
}

impl ValueType {
    /// Bytes per value.
    pub(super) fn size(self) -> usize {
        match self {
            Self::U8 | Self::I8 => 1,
            Self::U16 | Self::I16 | Self::F16 => 2,
            Self::U32 | Self::I32 | Self::F32 => 4,
            Self::U64 | Self::I64 | Self::F64 => 8,
        }
    }

    /// Returns `None` for bytes, which are levels as they are.
    pub(super) fn kind(self) -> Option<ValueKind> {
        match self {
            Self::U8 => None,
            Self::F16 | Self::F32 | Self::F64 => Some(ValueKind::Float),
            _ => Some(ValueKind::Integer),
        }
    }

    /// Returns the range that viewers show, for values with this many `bits`.
    pub(super) fn nominal_range(self, bits: u32) -> ValueRange {
        let n_values = (1u128 << bits) as f64;
        let range = match self {
            Self::U8 | Self::U16 | Self::U32 | Self::U64 => ValueRange::new(0.0, n_values - 1.0),
            Self::F16 | Self::F32 | Self::F64 => ValueRange::new(0.0, 1.0),
            _ => ValueRange::new(-n_values / 2.0, n_values / 2.0 - 1.0),
        };
        range.expect("a value has at least one bit")
    }

    /// Replaces the content of `values` with those in `bytes`.
    pub(super) fn read(self, bytes: &[u8], values: &mut Vec<f64>) {
        fn each<const N: usize>(bytes: &[u8], values: &mut Vec<f64>, value: impl Fn([u8; N]) -> f64) {
            values.clear();
            values.extend(bytes.as_chunks().0.iter().copied().map(value));
        }
        match self {
            Self::U8 => each(bytes, values, |b| u8::from_le_bytes(b).into()),
            Self::U16 => each(bytes, values, |b| u16::from_le_bytes(b).into()),
            Self::U32 => each(bytes, values, |b| u32::from_le_bytes(b).into()),
            Self::U64 => each(bytes, values, |b| u64::from_le_bytes(b) as f64),
            Self::I8 => each(bytes, values, |b| i8::from_le_bytes(b).into()),
            Self::I16 => each(bytes, values, |b| i16::from_le_bytes(b).into()),
            Self::I32 => each(bytes, values, |b| i32::from_le_bytes(b).into()),
            Self::I64 => each(bytes, values, |b| i64::from_le_bytes(b) as f64),
            Self::F16 => each(bytes, values, |b| f16::from_le_bytes(b).into()),
            Self::F32 => each(bytes, values, |b| f32::from_le_bytes(b).into()),
            Self::F64 => each(bytes, values, f64::from_le_bytes),
        }
    }
}

/// Maps a range linearly to the levels 0 to 255.
#[derive(Clone, Copy)]
pub(super) struct Scale {
    black: f64,
    levels_per_unit: f64,
}

impl Scale {
    pub(super) fn of(range: ValueRange) -> Self {
        Self {
            black: range.black(),
            levels_per_unit: 255.0 / (range.white() - range.black()),
        }
    }

    /// Returns the nearest level, and 0 for NaN.
    #[inline(always)]
    pub(super) fn level(self, value: f64) -> u8 {
        crate::simd::to_level(((value - self.black) * self.levels_per_unit + 0.5).floor() as f32)
    }
}
