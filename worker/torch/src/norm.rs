//! Batch normalisation fused with the residual addition and the activation that follow it, to save passes over memory.
//!
//! CPU tensors use the loops of `cpp/cpu_norm.cpp`, which work channels last and give equal bits for any number
//! of threads. GPUs use libtorch's operations, until [`selection`] has found [`kernels`] right and faster.
//! A tensor of another shape, kind or device than
//! documented here is an error on every device.

pub mod comparison;
pub mod kernels;
pub mod selection;

use std::ptr;

use tch::Tensor;

use crate::TorchError;
use crate::shim::{
    checked, m2t_batch_norm, m2t_blended_norm, m2t_fixed_norm, m2t_fork, m2t_moments, m2t_normalise,
};

/// Weight and bias of a normalisation, `[C]` each.
#[derive(Clone, Copy)]
pub struct Affine<'a> {
    pub weight: &'a Tensor,
    pub bias: &'a Tensor,
}

/// Mean and variance of each channel, `[C]` each.
#[derive(Clone, Copy)]
pub struct Statistics<'a> {
    pub mean: &'a Tensor,
    pub variance: &'a Tensor,
}

/// Statistics that consist of `base` and of shares of the batch's mean and *biased* variance.
pub struct Blend {
    /// Mean and variance, `[C]` each. They may be overwritten.
    pub base: [Tensor; 2],
    pub mean_share: f64,
    pub variance_share: f64,
}

#[derive(Clone, Copy)]
pub enum Epilogue<'a> {
    Nothing,
    Relu,
    /// Adds this tensor, which has the shape and kind of the activations, then applies a ReLU.
    AddRelu(&'a Tensor),
    /// Adds such a tensor.
    Add(&'a Tensor),
    /// The kernels of GPUs lack it, and leave the whole norm to libtorch.
    HardSwish,
    Silu,
}

impl<'a> Epilogue<'a> {
    pub fn residual(self) -> Option<&'a Tensor> {
        match self {
            Self::AddRelu(residual) | Self::Add(residual) => Some(residual),
            Self::Nothing | Self::Relu | Self::HardSwish | Self::Silu => None,
        }
    }

    /// Returns the residual or null, and the `Activation` of `cpp/kernels.h`. The shim only reads the residual.
    fn raw(self) -> (*const torch_sys::C_tensor, u8) {
        let activation = match self {
            Self::Nothing | Self::Add(_) => 0,
            Self::Relu | Self::AddRelu(_) => 1,
            Self::HardSwish => 2,
            Self::Silu => 3,
        };
        (self.residual().map_or(ptr::null(), Tensor::as_ptr), activation)
    }
}

/// Returns mean and *biased* variance of `x`, which is `[B, C]` or `[B, C, H, W]`: `[C]` each, in float32 at least.
pub fn moments(x: &Tensor) -> Result<[Tensor; 2], TorchError> {
    let mut mean = Tensor::new();
    let mut variance = Tensor::new();
    // SAFETY: all tensors are live, the shim keeps none, and it replaces two that nobody else uses.
    checked(unsafe { m2t_moments(x.as_ptr(), mean.as_mut_ptr(), variance.as_mut_ptr()) })?;
    Ok([mean, variance])
}

/// Returns (x − mean)/√(variance + ε)·weight + bias after `epilogue`, without a backward pass. May reuse the
/// memory of `x`.
pub fn normalise(
    x: Tensor,
    affine: Affine<'_>,
    by: Statistics<'_>,
    epsilon: f64,
    epilogue: Epilogue<'_>,
) -> Result<Tensor, TorchError> {
    let (residual, activation) = epilogue.raw();
    let mut out = ptr::null_mut();

    // SAFETY: all pointers are to live tensors or null, and the shim keeps none. `x` is owned, so it may be
    // overwritten. The shim checks the shapes. On success `out` is a new tensor without another owner.
    unsafe {
        checked(m2t_normalise(
            x.as_ptr().cast_mut(),
            affine.weight.as_ptr(),
            affine.bias.as_ptr(),
            by.mean.as_ptr().cast_mut(),
            by.variance.as_ptr().cast_mut(),
            epsilon,
            residual,
            activation,
            &raw mut out,
        ))?;
        Ok(Tensor::from_ptr(out))
    }
}

/// Returns what [`normalise`] does for blended statistics, and the [`moments`] of `x`.
pub fn blended_norm(
    mut x: Tensor,
    affine: Affine<'_>,
    blend: Blend,
    epsilon: f64,
    epilogue: Epilogue<'_>,
) -> Result<(Tensor, [Tensor; 2]), TorchError> {
    let (residual, activation) = epilogue.raw();
    let [mut mean, mut variance] = blend.base;
    let mut moments = [Tensor::new(), Tensor::new()];
    let mut out = ptr::null_mut();

    // SAFETY: all pointers are to live tensors or null, and the shim keeps none. Those that it overwrites or replaces
    // are owned. It checks the shapes. On success `out` is a new tensor without another owner.
    unsafe {
        checked(m2t_blended_norm(
            x.as_mut_ptr(),
            affine.weight.as_ptr(),
            affine.bias.as_ptr(),
            mean.as_mut_ptr(),
            variance.as_mut_ptr(),
            blend.mean_share,
            blend.variance_share,
            epsilon,
            residual,
            activation,
            moments[0].as_mut_ptr(),
            moments[1].as_mut_ptr(),
            &raw mut out,
        ))?;
        Ok((Tensor::from_ptr(out), moments))
    }
}

/// Normalises `x` by its own statistics, with a backward pass. Updates the running ones, with
/// the unbiased variance: running ← (1 − momentum)·running + momentum·batch.
pub fn batch_norm(
    x: &Tensor,
    affine: Affine<'_>,
    running: Statistics<'_>,
    (momentum, epsilon): (f64, f64),
    epilogue: Epilogue<'_>,
) -> Result<Tensor, TorchError> {
    let (residual, activation) = epilogue.raw();
    let mut out = ptr::null_mut();

    // SAFETY: all pointers are to live tensors or null, and the shim counts its references for the backward
    // pass. It checks the shapes. On success `out` is a new tensor without another owner.
    unsafe {
        checked(m2t_batch_norm(
            x.as_ptr().cast_mut(),
            affine.weight.as_ptr(),
            affine.bias.as_ptr(),
            running.mean.as_ptr().cast_mut(),
            running.variance.as_ptr().cast_mut(),
            momentum,
            epsilon,
            residual,
            activation,
            &raw mut out,
        ))?;
        Ok(Tensor::from_ptr(out))
    }
}

/// Returns what [`normalise`] does, with a backward pass. The statistics have no gradient.
pub fn fixed_norm(
    x: &Tensor,
    affine: Affine<'_>,
    by: Statistics<'_>,
    epsilon: f64,
    epilogue: Epilogue<'_>,
) -> Result<Tensor, TorchError> {
    let (residual, activation) = epilogue.raw();
    let mut out = ptr::null_mut();

    // SAFETY: all pointers are to live tensors or null, and the shim counts its references for the backward
    // pass. It checks the shapes. On success `out` is a new tensor without another owner.
    unsafe {
        checked(m2t_fixed_norm(
            x.as_ptr().cast_mut(),
            affine.weight.as_ptr(),
            affine.bias.as_ptr(),
            by.mean.as_ptr(),
            by.variance.as_ptr(),
            epsilon,
            residual,
            activation,
            &raw mut out,
        ))?;
        Ok(Tensor::from_ptr(out))
    }
}

/// Returns `y` for a second use. If a GPU's kernels have made `y`, their backward pass adds the gradients of both uses as
/// it reads them, which saves libtorch's pass for that sum.
pub fn fork(y: &Tensor) -> Result<Tensor, TorchError> {
    let mut second = Tensor::new();
    // SAFETY: both tensors are live, and the shim replaces the one that nobody else uses.
    checked(unsafe { m2t_fork(y.as_ptr(), second.as_mut_ptr()) })?;
    Ok(second)
}

#[cfg(test)]
mod tests;
