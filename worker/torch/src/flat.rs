//! Arithmetic on long vectors, one pass each, for sums over ranks, the optimizer and the teacher's update.
//!
//! The vectors of a call are contiguous, of one length, and float32 or float64. CPU vectors use the loops of
//! `cpp/kernels.h`, which return an error for any others. Other devices use libtorch's operations. Single numbers
//! are tensors of float64 with one element, so that they can stay on their device.

use std::ops::Range;

use tch::{Device, Kind, Tensor};

use crate::TorchError;
use crate::shim::{self, checked};

/// What [`quantise`] does with the values that are already in the total.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Accumulation {
    Replace = 0,
    Add = 1,
}

/// Factors of an update: buffer ← momentum·buffer + inner·(g + decay·p); p ← p − outer·buffer.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct SgdUpdate {
    pub momentum: f64,
    pub inner: f64,
    pub decay: f64,
    pub outer: f64,
}

/// Factors of an update: m ← β₁·m + (1−β₁)·g; v ← β₂·v + (1−β₂)·g²; p ← retained·p − rate·m / (√v + ε).
#[derive(Clone, Copy, Debug, PartialEq)]
#[repr(C)]
pub struct AdamUpdate {
    pub beta1: f64,
    pub beta2: f64,
    pub epsilon: f64,
    pub rate: f64,
    pub retained: f64,
}

/// How a gradient is scaled down before an update.
#[derive(Debug)]
pub enum Clipping {
    None,
    /// For a CPU.
    Factor(f64),
    /// For a GPU: a number there, of the gradient's type.
    Divisor(Tensor),
}

/// `AdamUpdate` of `cpp/kernels.h`.
#[repr(C)]
struct ClippedUpdate {
    update: AdamUpdate,
    factor: f64,
}

impl Clipping {
    /// Takes a pass of its own, which [`adam_update`] does not need.
    pub fn apply(&self, gradient: &mut Tensor) {
        match self {
            Self::None => {}
            Self::Factor(factor) => *gradient *= *factor,
            Self::Divisor(divisor) => *gradient /= divisor,
        }
    }

    /// Like [`Self::apply`], but leaves the memory of `gradient` as it is.
    pub fn applied_to(&self, gradient: Tensor) -> Tensor {
        match self {
            Self::None => gradient,
            Self::Factor(factor) => &gradient * *factor,
            Self::Divisor(divisor) => &gradient / divisor,
        }
    }
}

fn is_here(x: &Tensor) -> bool {
    x.device() == Device::Cpu
}

/// Returns the largest |x|, or NaN if `x` contains one.
pub fn largest(x: &Tensor) -> Result<Tensor, TorchError> {
    if !is_here(x) {
        return Ok(x
            .f_norm_scalaropt_dim(f64::INFINITY, 0, true)?
            .f_to_kind(Kind::Double)?);
    }

    let mut largest = 0.0;
    // SAFETY: `x` is live, and the shim checks its layout. The out-pointer refers to a live local.
    checked(unsafe { shim::m2t_largest(x.as_ptr(), &raw mut largest) })?;
    Ok(Tensor::from_slice(&[largest]))
}

/// Returns the L2 norm.
pub fn norm(x: &Tensor) -> Result<Tensor, TorchError> {
    if !is_here(x) {
        return Ok(x.f_norm_scalaropt_dim(2.0, 0, true)?.f_to_kind(Kind::Double)?);
    }

    let mut square: f64 = 0.0;
    // SAFETY: `x` is live, and the shim checks its layout. The out-pointer refers to a live local.
    checked(unsafe { shim::m2t_square(x.as_ptr(), &raw mut square) })?;
    Ok(Tensor::from_slice(&[square.sqrt()]))
}

/// Stores round(x·scale) in `total`, which is int64, or adds it. Ties round to even. If the scale is
/// NaN, the total is meaningless.
pub fn quantise(
    x: &Tensor,
    scale: &Tensor,
    into: Accumulation,
    total: &mut Tensor,
) -> Result<(), TorchError> {
    if !is_here(x) {
        let rounded = (x * scale).round_();
        match into {
            Accumulation::Replace => total.copy_(&rounded),
            Accumulation::Add => *total += rounded.to_kind(Kind::Int64),
        }
        return Ok(());
    }

    let scale = scale.double_value(&[0]);
    if scale.is_nan() {
        return Ok(total.f_zero_().map(drop)?);
    }

    // SAFETY: both tensors are live, `total` is mutably borrowed, and the shim checks lengths and kinds.
    checked(unsafe { shim::m2t_quantise(x.as_ptr(), scale, into as u8, total.as_mut_ptr()) })
}

/// x ← total·scale.
pub fn dequantise(total: &Tensor, scale: &Tensor, x: &mut Tensor) -> Result<(), TorchError> {
    if !is_here(x) {
        return Ok(total.f_mul_out(x, scale).map(drop)?);
    }

    // SAFETY: both tensors are live, `x` is mutably borrowed, and the shim checks lengths and kinds.
    checked(unsafe { shim::m2t_dequantise(total.as_ptr(), scale.double_value(&[0]), x.as_mut_ptr()) })
}

/// Updates parameters and momentum buffer in place.
pub fn sgd_update(
    [parameters, buffer]: [&mut Tensor; 2],
    gradient: &Tensor,
    by: SgdUpdate,
) -> Result<(), TorchError> {
    // SAFETY: all tensors are live, the written ones mutably borrowed, and the shim checks lengths and kinds.
    checked(unsafe {
        shim::m2t_descend(
            parameters.as_mut_ptr(),
            buffer.as_mut_ptr(),
            gradient.as_ptr(),
            by.momentum,
            by.inner,
            by.decay,
            by.outer,
        )
    })
}

/// Updates these `ranges` of the parameters and of both moments in place. The fourth vector is the gradient, which a GPU clips in place.
pub fn adam_update(
    vectors: [&mut Tensor; 4],
    ranges: &[Range<i64>],
    update: AdamUpdate,
    clipping: &Clipping,
) -> Result<(), TorchError> {
    let vectors = vectors.map(Tensor::as_mut_ptr);
    let bounds = Vec::from_iter(ranges.iter().map(|range| [range.start, range.end - range.start]));
    let (factor, divisor) = match clipping {
        Clipping::None => (1.0, std::ptr::null()),
        Clipping::Factor(factor) => (*factor, std::ptr::null()),
        Clipping::Divisor(divisor) => (1.0, divisor.as_ptr()),
    };
    let by = ClippedUpdate { update, factor };

    // SAFETY: all tensors are live, the written ones mutably borrowed, and the shim checks ranges, lengths and kinds.
    checked(unsafe {
        shim::m2t_adapt(
            vectors.as_ptr(),
            bounds.as_ptr(),
            bounds.len(),
            (&raw const by).cast(),
            divisor,
        )
    })
}

/// teacher ← momentum·teacher + (1 − momentum)·student.
pub fn ema_update(teacher: &mut Tensor, student: &Tensor, momentum: f64) -> Result<(), TorchError> {
    if !is_here(teacher) {
        return Ok(teacher.f_lerp_(student, 1.0 - momentum).map(drop)?);
    }

    // SAFETY: both tensors are live, `teacher` is mutably borrowed, and the shim checks lengths and kinds.
    checked(unsafe { shim::m2t_follow(teacher.as_mut_ptr(), student.as_ptr(), momentum) })
}

#[cfg(test)]
mod tests;
