//! Exact sums, which have the same bits in every placement.
//!
//! The largest |value| of a segment over all slices determines a power of two. Values are rounded to int64 at
//! that scale, with headroom for the sum over all slices, added as integers within and across devices, and
//! scaled back. Integer addition is associative, so neither the order of the slices nor their placement
//! matters. The error is below 2⁻⁶¹ · slices of a segment's largest value, far below float32's precision.
//!
//! It takes two all-reduces: one of maxima, and one of integers.

use m2t_torch::TorchError;
use m2t_torch::collective::ReduceOp;
use m2t_torch::flat::{self, Accumulation};
use m2t_torch::stream::upload;
use tch::{Kind, Tensor};

use super::{SliceVectors, Summation};

/// Largest exponent of a scale. It keeps the scale and its inverse finite, even for tiny values.
const MAX_EXPONENT: i32 = 1000;
/// A CPU without peers sums so many elements at a time, whose integers stay in its cache.
const PIECE: i64 = 1 << 19;
const HOSTS_A_SLICE: &str = "a device hosts at least one slice";

/// Returns the sum in the kind of the parts.
pub fn sum(parts: SliceVectors<'_>, segments: &[i64], summation: &Summation) -> Result<Tensor, TorchError> {
    let first = &parts[0].1;
    let lengths = upload(segments, first.device());
    let maxima = parts.iter().map(|(_, part)| {
        let sizes = nan_as_infinity(part.to_kind(Kind::Double).abs());
        Tensor::segment_reduce(&sizes, "max", Some(&lengths), None, None, 0, true, 0.0)
    });
    let scales =
        scales(maxima.collect(), summation)?.repeat_interleave_self_tensor(&lengths, 0, first.size()[0]);

    let integers = parts
        .iter()
        .map(|(_, part)| (part * &scales).round_().to_kind(Kind::Int64));
    let total = integers.reduce(|total, part| total + part).expect(HOSTS_A_SLICE);
    summation.all_reduce(&total, ReduceOp::Sum)?;
    Ok((total / scales).to_kind(first.kind()))
}

/// Averages flat vectors as one segment.
pub fn mean(parts: SliceVectors<'_>, summation: &Summation, into: &mut Tensor) -> Result<(), TorchError> {
    let maxima = parts
        .iter()
        .map(|(_, part)| flat::largest(part).map(nan_as_infinity));
    let scale = scales(maxima.collect::<Result<_, _>>()?, summation)?;
    let inverse = (&scale * f64::from(summation.world)).reciprocal_();

    let length = into.size()[0];
    let is_alone = summation.group.size() == 1 && !into.device().is_cuda();
    let piece = if is_alone { PIECE } else { length.max(1) };
    for start in (0..length).step_by(piece as usize) {
        let cut = |flat: &Tensor| match piece < length {
            true => flat.narrow(0, start, piece.min(length - start)),
            false => flat.shallow_clone(),
        };
        let mut total = Tensor::empty(cut(into).size(), (Kind::Int64, into.device()));
        flat::quantise(&cut(&parts[0].1), &scale, Accumulation::Replace, &mut total)?;
        for (_, part) in &parts[1..] {
            flat::quantise(&cut(part), &scale, Accumulation::Add, &mut total)?;
        }

        summation.all_reduce(&total, ReduceOp::Sum)?;
        flat::dequantise(&total, &inverse, &mut cut(into))?;
    }
    Ok(())
}

/// Returns for each segment the power of two at which a sum over all slices stays within ±2⁶², or NaN if a value is
/// not finite. `maxima` has the largest |value| of each segment, for each slice of this device.
fn scales(maxima: Vec<Tensor>, summation: &Summation) -> Result<Tensor, TorchError> {
    let mut largest = maxima
        .into_iter()
        .reduce(|one, other| one.maximum(&other))
        .expect(HOSTS_A_SLICE);
    summation.all_reduce(&largest, ReduceOp::Max)?;

    let n_bits = 62 - summation.n_slices.next_power_of_two().ilog2().cast_signed();
    let largest = largest.clamp_min_(2f64.powi(n_bits - MAX_EXPONENT - 1));
    // largest = mantissa·2^e with ½ ≤ mantissa < 1, so the quotient is exactly 2^(n_bits − e).
    let (mantissa, _) = largest.frexp();
    Ok(mantissa * 2f64.powi(n_bits) / largest)
}

/// A maximum may lose NaN, but keeps infinity.
fn nan_as_infinity(mut sizes: Tensor) -> Tensor {
    sizes.nan_to_num_(f64::INFINITY, f64::INFINITY, None)
}
