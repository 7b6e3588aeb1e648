//! The passes of a sum in blocks by libtorch's operations: for a GPU without m2t's kernels, and to check those.

use tch::{Kind, Tensor};

use super::{Blocks, GRAIN, Operands, Pass};
use crate::TorchError;

const HIGH: i64 = 1 << 16;
const NOT_GIVEN: &str = "a pass gets the tensors that it needs";

pub(super) fn run(blocks: &Blocks, pass: Pass, operands: Operands<'_>) -> Result<(), TorchError> {
    let Operands { parts, largest, .. } = operands;
    let total = || operands.total.expect(NOT_GIVEN);
    let (result, place) = match pass {
        Pass::Measure => (measure(blocks, parts), largest),
        Pass::Quantise => (quantise(blocks, parts, largest), total()),
        Pass::Dequantise => (
            dequantise(blocks, total(), largest),
            operands.mean.expect(NOT_GIVEN),
        ),
    };
    Ok(place.shallow_clone().f_copy_(&result.view([-1]))?)
}

fn measure(blocks: &Blocks, parts: &[Tensor]) -> Tensor {
    let by_row = parts.iter().map(|part| rows(part).abs().amax(1, false));
    let sizes = Tensor::stack(&Vec::from_iter(by_row), 0).amax(0, false);

    let sizes = sizes.nan_to_num(f64::INFINITY, f64::INFINITY, None);
    Tensor::segment_reduce(&sizes, "max", Some(&n_rows(blocks)), None, None, 0, true, 0.0)
}

fn quantise(blocks: &Blocks, parts: &[Tensor], largest: &Tensor) -> Tensor {
    // libtorch would divide a plain number through a reciprocal, which rounds twice.
    let largest = largest.to_kind(Kind::Double);
    let scales = by_row(blocks, &(largest.full_like(blocks.format.limit()) / largest));

    let mut total = rows(&parts[0]).zeros_like().to_kind(Kind::Int);
    for part in parts {
        let rounded = (rows(part) * &scales).round_().nan_to_num_(0.0, 0.0, 0.0);
        total += rounded.to_kind(Kind::Int);
    }

    if !blocks.format.is_paired() {
        return total;
    }
    let pairs = total.view([-1, 2]);
    pairs.select(1, 0) + pairs.select(1, 1) * HIGH
}

fn dequantise(blocks: &Blocks, total: &Tensor, largest: &Tensor) -> Tensor {
    let mut integers = total.shallow_clone();
    if blocks.format.is_paired() {
        let low = (total + HIGH / 2).bitwise_and(HIGH - 1) - HIGH / 2;
        let high = (total - &low).bitwise_right_shift_tensor_scalar(16);
        integers = Tensor::stack(&[low, high], 1);
    }

    let units = largest.to_kind(Kind::Double) * blocks.format.factor();
    rows(&integers) * by_row(blocks, &units)
}

/// Every block consists of whole rows.
fn rows(vector: &Tensor) -> Tensor {
    vector.view([-1, GRAIN])
}

fn n_rows(blocks: &Blocks) -> Tensor {
    let [starts, ends] = [0, 1].map(|first| blocks.bounds.narrow(0, first, blocks.n_blocks()));
    (ends - starts).bitwise_right_shift_tensor_scalar(i64::from(GRAIN.ilog2()))
}

/// Repeats a number per block for its rows, as a column.
fn by_row(blocks: &Blocks, numbers: &Tensor) -> Tensor {
    let repeated = numbers.repeat_interleave_self_tensor(&n_rows(blocks), 0, blocks.n_elements / GRAIN);
    repeated.view([-1, 1])
}
