//! m2t's own convolutions on the CPU, in float32 and float64, with a backward pass; `cpp/cpu/` has the loops.
//!
//! No bit of a result depends on the number of threads, and no bit of an image's output on the other images of its batch.

use tch::Tensor;

use crate::TorchError;
use crate::shim::{checked, m2t_convolve};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// A product of the input's windows and the weights, for any odd kernel and any stride.
    Direct,
    /// Winograd's F(4×4, 3×3), for a kernel of 3 and a stride of 1.
    Winograd,
    /// For weights `[C, 1, k, k]` with a kernel of 3 or 5 and a stride of 1 or 2, or a kernel of 7 and a stride of 1.
    Depthwise,
}

/// Convolves `x`, `[B, C, H, W]`, with a padding of half the kernel. Fails if the tensors do not suit the method.
pub fn convolve(x: &Tensor, weight: &Tensor, stride: i64, method: Method) -> Result<Tensor, TorchError> {
    let mut y = Tensor::new();
    // SAFETY: all tensors are live, the shim checks their shapes and counts its references for the backward pass, and it
    // replaces the one that nobody else uses.
    checked(unsafe { m2t_convolve(x.as_ptr(), weight.as_ptr(), stride, method as u8, y.as_mut_ptr()) })?;
    Ok(y)
}

#[cfg(test)]
mod tests;
