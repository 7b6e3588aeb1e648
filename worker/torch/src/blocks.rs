//! Vectors of float32 as narrow integers with a scale per block, whose sums are exact in any order.
//!
//! A block has up to 1,024 values of one tensor. Its largest |value| over all terms of the sum becomes the *limit*, the
//! largest integer at which no sum of all terms overflows. Every value is rounded at that scale, ties to even. A block with
//! a value that is not finite has zeros, and its mean is NaN.
//!
//! NCCL cannot add 16-bit integers, so two neighbours share a word of 32 bits, as low + 65,536·high. The limit keeps both
//! sums within their halves.
//!
//! Each pass reads its vectors once, in `cpp/blocks.cpp` on a CPU and in the [`fused`] kernels on a GPU. A GPU without those
//! uses libtorch's operations. All three give identical bits.

pub mod fused;
mod unfused;

use tch::{Device, Kind, Tensor};

use crate::TorchError;
use crate::shim::{self, RawBlockSum, checked};
use crate::stream::upload;

/// The most values in a block.
const LONGEST: i64 = 1024;
/// The length of every block is a multiple of this.
const GRAIN: i64 = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Width {
    Bits16,
    Bits32,
}

#[derive(Clone, Copy, Debug)]
pub struct Format {
    pub width: Width,
    /// The vectors of a sum, over all devices.
    pub n_terms: u32,
    /// The mean is the sum divided by this.
    pub divisor: u32,
}

/// The blocks of a vector, on its device.
#[derive(Debug)]
pub struct Blocks {
    format: Format,
    /// The first element of each block, and the end of the last.
    bounds: Tensor,
    n_elements: i64,
}

/// As `BlockPass` in `cpp/blocks.cpp`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pass {
    Measure = 1,
    Quantise = 2,
    Dequantise = 4,
}

/// What the passes read and write.
#[derive(Clone, Copy)]
struct Operands<'a> {
    parts: &'a [Tensor],
    largest: &'a Tensor,
    total: Option<&'a Tensor>,
    mean: Option<&'a Tensor>,
}

impl Format {
    fn limit(self) -> f64 {
        let largest = match self.width {
            Width::Bits16 => i16::MAX.into(),
            Width::Bits32 => i32::MAX,
        };
        f64::from(largest.cast_unsigned() / self.n_terms)
    }

    /// Times a block's largest |value|, this is what one unit of the total adds to the mean.
    fn factor(self) -> f64 {
        (self.limit() * f64::from(self.divisor)).recip()
    }

    fn is_paired(self) -> bool {
        self.width == Width::Bits16
    }
}

impl Blocks {
    /// Cuts a vector that consists of tensors with these lengths.
    ///
    /// # Panics
    /// Unless each length is a multiple of 16, and the width has room for so many terms.
    pub fn new(lengths: &[i64], format: Format, device: Device) -> Self {
        assert!(format.limit() >= 1.0, "{format:?} has too many terms");

        let mut bounds = Vec::new();
        let mut n_elements = 0;
        for length in lengths {
            assert!(
                *length > 0 && length % GRAIN == 0,
                "a tensor of {length} values is not padded"
            );
            bounds.extend((n_elements..n_elements + length).step_by(LONGEST as usize));
            n_elements += length;
        }
        bounds.push(n_elements);

        Self {
            format,
            bounds: upload(&bounds, device),
            n_elements,
        }
    }

    /// Returns the largest |value| of each block over all `parts`, and infinity where one is not finite.
    pub fn largest(&self, parts: &[Tensor]) -> Result<Tensor, TorchError> {
        let largest = self.empty(self.n_blocks(), Kind::Float)?;
        let operands = Operands {
            parts,
            largest: &largest,
            total: None,
            mean: None,
        };
        self.run(&[Pass::Measure], operands)?;
        Ok(largest)
    }

    /// Returns the sum of the `parts` as words of int32. `largest` must cover all terms.
    pub fn quantise(&self, parts: &[Tensor], largest: &Tensor) -> Result<Tensor, TorchError> {
        let total = self.empty(self.n_words(), Kind::Int)?;
        let operands = Operands {
            parts,
            largest,
            total: Some(&total),
            mean: None,
        };
        self.run(&[Pass::Quantise], operands)?;
        Ok(total)
    }

    /// Turns the words of all terms into their mean.
    pub fn dequantise(&self, total: &Tensor, largest: &Tensor, mean: &mut Tensor) -> Result<(), TorchError> {
        let operands = Operands {
            parts: &[],
            largest,
            total: Some(total),
            mean: Some(mean),
        };
        self.run(&[Pass::Dequantise], operands)
    }

    /// Does all three for `parts` that are all terms. A CPU then passes over them only once.
    pub fn mean(&self, parts: &[Tensor], mean: &mut Tensor) -> Result<(), TorchError> {
        let is_gpu = self.bounds.device().is_cuda();
        let total = is_gpu
            .then(|| self.empty(self.n_words(), Kind::Int))
            .transpose()?;
        let operands = Operands {
            parts,
            largest: &self.empty(self.n_blocks(), Kind::Float)?,
            total: total.as_ref(),
            mean: Some(mean),
        };
        self.run(&[Pass::Measure, Pass::Quantise, Pass::Dequantise], operands)
    }

    fn run(&self, passes: &[Pass], operands: Operands<'_>) -> Result<(), TorchError> {
        self.check(operands)?;
        if !self.bounds.device().is_cuda() {
            return self.run_on_cpu(passes, operands);
        }

        passes.iter().try_for_each(|pass| match fused::in_use() {
            Some(kernels) => kernels.run(self, *pass, operands),
            None => unfused::run(self, *pass, operands),
        })
    }

    /// The loops and kernels rely on this.
    fn check(&self, operands: Operands<'_>) -> Result<(), TorchError> {
        let vectors = operands.parts.iter().chain(operands.mean);
        let mut expected = Vec::from_iter(vectors.map(|x| (x, self.n_elements, Kind::Float)));
        expected.push((operands.largest, self.n_blocks(), Kind::Float));
        expected.extend(operands.total.map(|x| (x, self.n_words(), Kind::Int)));

        let device = self.bounds.device();
        for (x, length, kind) in expected {
            if x.size() != [length] || x.kind() != kind || x.device() != device || !x.is_contiguous() {
                let needed = format!("{length} contiguous values of {kind:?} on {device:?}");
                return Err(TorchError::Libtorch(format!("a sum in blocks needs {needed}")));
            }
        }
        Ok(())
    }

    fn run_on_cpu(&self, passes: &[Pass], operands: Operands<'_>) -> Result<(), TorchError> {
        let parts = Vec::from_iter(operands.parts.iter().map(Tensor::as_ptr));
        let undefined = Tensor::new();
        let sum = RawBlockSum {
            bounds: self.bounds.as_ptr(),
            parts: parts.as_ptr(),
            n_parts: parts.len(),
            largest: operands.largest.as_ptr(),
            total: operands.total.unwrap_or(&undefined).as_ptr(),
            mean: operands.mean.unwrap_or(&undefined).as_ptr(),
            limit: self.format.limit(),
            factor: self.format.factor(),
            is_paired: self.format.is_paired(),
        };

        let passes = passes.iter().fold(0, |all, pass| all | *pass as u8);
        // SAFETY: all tensors are live and have the lengths that the bounds need, and no block is longer than the shim's
        // scratch. The written ones are new, or mutably borrowed.
        checked(unsafe { shim::m2t_sum_blocks(&raw const sum, passes) })
    }

    fn empty(&self, length: i64, kind: Kind) -> Result<Tensor, TorchError> {
        Ok(Tensor::f_empty([length], (kind, self.bounds.device()))?)
    }

    fn n_blocks(&self) -> i64 {
        self.bounds.size()[0] - 1
    }

    fn n_words(&self) -> i64 {
        self.n_elements >> u8::from(self.format.is_paired())
    }
}

/// Shares the bounds.
impl Clone for Blocks {
    fn clone(&self) -> Self {
        Self {
            bounds: self.bounds.shallow_clone(),
            ..*self
        }
    }
}

#[cfg(test)]
mod tests;
