//! Exact sums in 64 bits, which have the same bits in every placement.
//!
//! The largest |value| of a segment over all slices determines a power of two. Values are rounded to int64 at
//! that scale, with headroom for the sum over all slices, added as integers within and across devices, and
//! scaled back. Integer addition is associative, so neither the order of the slices nor their placement
//! matters. The error is below 2⁻⁶¹ · slices of a segment's largest value, far below float32's precision.
//!
//! It takes two all-reduces: one of maxima, and one of integers.

use m2t_torch::TorchError;
use m2t_torch::flat::{self, Accumulation};
use m2t_torch::stream::constant;
use tch::{Kind, Tensor};

use super::{Encoding, Summation, Terms};

/// Largest exponent of a scale. It keeps the scale and its inverse finite, even for tiny values.
const MAX_EXPONENT: i32 = 1000;
/// A CPU without peers sums so many elements at a time, whose integers stay in its cache.
const PIECE: i64 = 1 << 19;
const HOSTS_A_SLICE: &str = "a device hosts at least one slice";

/// A sum of short vectors with a scale per segment, in the kind of its parts.
pub(super) struct SegmentedSum {
    parts: Vec<Tensor>,
    lengths: Tensor,
    largest: Tensor,
    n_slices: u32,
    /// One per element, once the parts are encoded.
    scales: Tensor,
}

/// An average of long vectors with a single scale, in few passes.
pub(super) struct WideMean {
    terms: Terms,
    largest: Tensor,
    n_slices: u32,
    world: u32,
    /// What one unit of the total adds to the mean, once the parts are encoded.
    unit: Tensor,
}

impl SegmentedSum {
    pub(super) fn of(parts: Vec<Tensor>, segments: &[i64], summation: &Summation) -> Self {
        let lengths = constant(segments, parts[0].device());
        let maxima = parts.iter().map(|part| {
            let sizes = nan_as_infinity(part.to_kind(Kind::Double).abs());
            Tensor::segment_reduce(&sizes, "max", Some(&lengths), None, None, 0, true, 0.0)
        });

        Self {
            largest: largest_of(maxima.collect()),
            parts,
            lengths,
            n_slices: summation.n_slices,
            scales: Tensor::new(),
        }
    }
}

impl Encoding for SegmentedSum {
    fn maxima(&self) -> Option<&Tensor> {
        Some(&self.largest)
    }

    fn encode(&mut self) -> Result<Tensor, TorchError> {
        let by_segment = scales(&self.largest, self.n_slices);
        self.scales = by_segment.repeat_interleave_self_tensor(&self.lengths, 0, self.parts[0].size()[0]);

        let parts = self.parts.iter();
        let integers = parts.map(|part| (part * &self.scales).round_().to_kind(Kind::Int64));
        Ok(integers.reduce(|total, part| total + part).expect(HOSTS_A_SLICE))
    }

    fn decode(self: Box<Self>, total: &Tensor) -> Result<Tensor, TorchError> {
        Ok((total / &self.scales).to_kind(self.parts[0].kind()))
    }
}

impl WideMean {
    pub(super) fn of(terms: Terms, summation: &Summation) -> Result<Self, TorchError> {
        let parts = terms.parts.iter();
        let maxima = parts.map(|part| flat::largest(part).map(nan_as_infinity));

        Ok(Self {
            largest: largest_of(maxima.collect::<Result<_, _>>()?),
            terms,
            n_slices: summation.n_slices,
            world: summation.world,
            unit: Tensor::new(),
        })
    }

    /// Computes the mean on a CPU without peers.
    pub(super) fn alone(mut self) -> Result<(), TorchError> {
        let scale = self.settle_scale();
        let length = self.terms.result.size()[0];

        for start in (0..length).step_by(PIECE as usize) {
            let cut = |flat: &Tensor| flat.narrow(0, start, PIECE.min(length - start));
            let total = quantised(&Vec::from_iter(self.terms.parts.iter().map(cut)), &scale)?;
            flat::dequantise(&total, &self.unit, &mut cut(&self.terms.result))?;
        }
        Ok(())
    }

    fn settle_scale(&mut self) -> Tensor {
        let scale = scales(&self.largest, self.n_slices);
        self.unit = (&scale * f64::from(self.world)).reciprocal_();
        scale
    }
}

impl Encoding for WideMean {
    fn maxima(&self) -> Option<&Tensor> {
        Some(&self.largest)
    }

    fn encode(&mut self) -> Result<Tensor, TorchError> {
        let scale = self.settle_scale();
        quantised(&self.terms.parts, &scale)
    }

    fn decode(mut self: Box<Self>, total: &Tensor) -> Result<Tensor, TorchError> {
        flat::dequantise(total, &self.unit, &mut self.terms.result)?;
        Ok(self.terms.result)
    }
}

fn quantised(parts: &[Tensor], scale: &Tensor) -> Result<Tensor, TorchError> {
    let mut total = Tensor::empty(parts[0].size(), (Kind::Int64, parts[0].device()));
    flat::quantise(&parts[0], scale, Accumulation::Replace, &mut total)?;
    for part in &parts[1..] {
        flat::quantise(part, scale, Accumulation::Add, &mut total)?;
    }
    Ok(total)
}

fn largest_of(maxima: Vec<Tensor>) -> Tensor {
    let largest = maxima.into_iter().reduce(|one, other| one.maximum(&other));
    largest.expect(HOSTS_A_SLICE)
}

/// Returns for each segment the power of two at which a sum over all slices stays within ±2⁶², or NaN if a value is
/// not finite. `largest` has the largest |value| of each segment, over all slices.
fn scales(largest: &Tensor, n_slices: u32) -> Tensor {
    let n_bits = 62 - n_slices.next_power_of_two().ilog2().cast_signed();
    let largest = largest.clamp_min(2f64.powi(n_bits - MAX_EXPONENT - 1));
    // largest = mantissa·2^e with ½ ≤ mantissa < 1, so the quotient is exactly 2^(n_bits − e).
    let (mantissa, _) = largest.frexp();
    mantissa * 2f64.powi(n_bits) / largest
}

/// A maximum may lose NaN, but keeps infinity.
fn nan_as_infinity(mut sizes: Tensor) -> Tensor {
    sizes.nan_to_num_(f64::INFINITY, f64::INFINITY, None)
}
